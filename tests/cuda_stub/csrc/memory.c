/* Device memory and pinned memory. Device memory is address space without pages, so host code that touches it crashes. */
#include <pthread.h>
#include <stdint.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>

#include "stub.h"

typedef struct Region {
    const char *start;
    size_t size;
    enum cudaMemoryType type;
    int device;
    struct Region *next;
} Region;

static Region *regions;
static pthread_mutex_t regions_lock = PTHREAD_MUTEX_INITIALIZER;
static atomic_size_t device_bytes; /* A rank uses one device, so one count serves all. */

int cudaGetDevice(int *device);

static void add_region(const void *start, size_t size, enum cudaMemoryType type) {
    Region *region = malloc(sizeof *region);
    *region = (Region){.start = start, .size = size, .type = type};
    cudaGetDevice(&region->device);
    pthread_mutex_lock(&regions_lock);
    region->next = regions;
    regions = region;
    pthread_mutex_unlock(&regions_lock);
}

/* Return the link to the region that contains `address`, or the empty link at the end. The caller holds the lock. */
static Region **link_to(const char *address) {
    Region **link = &regions;
    while (*link && (address < (*link)->start || address >= (*link)->start + (*link)->size))
        link = &(*link)->next;
    return link;
}

/* Return a copy of the region that contains `address`. Its size is 0 if there is none. */
static Region find_region(const void *address) {
    pthread_mutex_lock(&regions_lock);
    Region *region = *link_to(address);
    Region copy = region ? *region : (Region){.type = cudaMemoryTypeUnregistered};
    pthread_mutex_unlock(&regions_lock);
    return copy;
}

/* Forget the region that contains `address` and return its size, or 0 if there is none. */
static size_t remove_region(const void *address) {
    size_t size = 0;
    pthread_mutex_lock(&regions_lock);
    Region **link = link_to(address);
    Region *region = *link;
    if (region) {
        size = region->size;
        *link = region->next;
        free(region);
    }
    pthread_mutex_unlock(&regions_lock);
    return size;
}

enum cudaMemoryType memory_type(const void *address) { return find_region(address).type; }

static int allocate(void **start, size_t size, enum cudaMemoryType type) {
    *start = NULL;
    if (size == 0) return cudaSuccess;
    int access = type == cudaMemoryTypeDevice ? PROT_NONE : PROT_READ | PROT_WRITE;
    void *pages = mmap(NULL, size, access, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (pages == MAP_FAILED) return fail(cudaErrorMemoryAllocation);
    add_region(pages, size, type);
    *start = pages;
    return cudaSuccess;
}

/* Unmap an allocation and return its size. */
static size_t release(void *start) {
    size_t size = remove_region(start);
    if (size) munmap(start, size);
    return size;
}

int cudaMalloc(void **start, size_t size) {
    if (device_bytes + size > (size_t)setting("CUDA_STUB_MEMORY")) return fail(cudaErrorMemoryAllocation);
    int error = allocate(start, size, cudaMemoryTypeDevice);
    if (!error) device_bytes += size;
    return error;
}

int cudaFree(void *start) {
    device_bytes -= release(start);
    return cudaSuccess;
}

int cudaMemGetInfo(size_t *available, size_t *total) {
    *total = setting("CUDA_STUB_MEMORY");
    *available = *total - device_bytes;
    return cudaSuccess;
}

int cudaHostAlloc(void **start, size_t size) { return allocate(start, size, cudaMemoryTypeHost); }

int cudaFreeHost(void *start) {
    release(start);
    return cudaSuccess;
}

int cudaHostRegister(void *start, size_t size) {
    if (!start || !size) return fail(cudaErrorInvalidValue);
    if (find_region(start).size) return fail(cudaErrorHostMemoryAlreadyRegistered);
    add_region(start, size, cudaMemoryTypeHost);
    return cudaSuccess;
}

int cudaHostUnregister(void *start) {
    return remove_region(start) ? cudaSuccess : fail(cudaErrorHostMemoryNotRegistered);
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes, void *address) {
    Region region = find_region(address);
    *attributes = (struct cudaPointerAttributes){
        .type = region.type, .device = region.device, .devicePointer = address, .hostPointer = address};
    return cudaSuccess;
}

/* Make up what the host reads from the device. The size is the only hint at the type. */
static void invent_values(void *target, size_t size) {
    if (size == sizeof(float)) { /* a loss or a norm */
        *(float *)target = 1;
    } else if (size == sizeof(int64_t)) { /* a count */
        *(int64_t *)target = 1;
    } else { /* Flags are false. Weights are small, and grow with the launches so that deltas are not zero. */
        float weight = 0.01f + 1e-8f * launches;
        memset(target, 0, size);
        for (size_t i = 0; i < size / sizeof(float); i++) ((float *)target)[i] = weight;
    }
}

static _Thread_local double inventing_seconds;

/* The time that this thread has spent making up downloads, which a real device would not take from the host. */
double stub_download_seconds(void) { return inventing_seconds; }

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + 1e-9 * time.tv_nsec;
}

int cudaMemcpy(void *target, const void *source, size_t size) {
    if (memory_type(target) == cudaMemoryTypeDevice) return cudaSuccess;
    if (memory_type(source) == cudaMemoryTypeDevice) {
        double began = now();
        invent_values(target, size);
        inventing_seconds += now() - began;
    } else {
        memmove(target, source, size);
    }
    return cudaSuccess;
}

int cudaMemcpyAsync(void *target, const void *source, size_t size) { return cudaMemcpy(target, source, size); }

SUCCEEDS(cudaMemset)
SUCCEEDS(cudaMemsetAsync)
SUCCEEDS(cudaMemcpyToSymbol)
