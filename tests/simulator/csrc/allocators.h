// Device and pinned memory. Both are host memory that reads as NaN until it is written.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/CPUAllocator.h>

#include "runtime.h"

namespace sim {

inline void* allocate_poisoned(size_t size) {
  use_device(current_device);
  return std::memset(std::aligned_alloc(64, size / 64 * 64 + 64), 0xff, size);
}

// A device allocation, its last write and its other uses.
struct Block {
  void* data;
  int64_t size;
  StreamId stream = 0;
  int64_t tick = 0;
  Clock transfers;  // the latest transfer from or to pinned memory on each stream
  Clock reads;      // the latest read by each stream
  bool in_graph_pool = is_capturing();
  bool captured = false;  // a graph holds its address, so it outlives its tensors
  bool freed = false;
};

inline struct DeviceAllocator : Allocator {
  static void release(void* context) {
    auto block = static_cast<Block*>(context);
    count("allocated_bytes", -block->size);
    block->freed = true;
    if (block->captured) return;
    std::free(block->data);
    delete block;
  }
  DataPtr allocate(size_t size) override {
    Device device(kSim, current_device);
    if (!size) return {nullptr, device};
    auto block = new Block{allocate_poisoned(size), static_cast<int64_t>(size)};
    count("allocated_bytes", size);
    return {block->data, block, release, device};
  }
  void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
} device_allocator;

inline void pin(const void* data, size_t size) {
  use_device(current_device);
  std::lock_guard lock(state.mutex);
  require(state.pinned.emplace(static_cast<const char*>(data), size).second, "memory is pinned twice");
}

inline void unpin(const void* data) {
  std::lock_guard lock(state.mutex);
  state.pinned.erase(static_cast<const char*>(data));
}

inline struct PinnedAllocator : Allocator {
  static void release(void* data) {
    unpin(data);
    std::free(data);
  }
  DataPtr allocate(size_t size) override {
    void* data = allocate_poisoned(size);
    pin(data, size);
    return {data, data, release, kCPU};
  }
  void copy_data(void* to, const void* from, size_t size) const override { std::memcpy(to, from, size); }
} pinned_allocator;

inline struct Hooks : PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return state.device_count; }
  DeviceIndex getCurrentDevice() const override { return current_device; }
  const Generator& getDefaultGenerator(DeviceIndex) const override { return at::detail::getDefaultCPUGenerator(); }
  Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  bool isPinnedPtr(const void* data) const override {
    std::lock_guard lock(state.mutex);
    auto byte = static_cast<const char*>(data);
    auto after = state.pinned.upper_bound(byte);
    return after != state.pinned.begin() && byte < std::prev(after)->first + std::prev(after)->second;
  }
  // FSDP frees and restores unsharded parameters by resizing their storage.
  void resizePrivateUse1Bytes(const Storage& storage, size_t size) const override {
    DeviceGuard guard(storage.device());
    auto resized = device_allocator.allocate(size);
    if (size && storage.data()) std::memcpy(resized.get(), storage.data(), std::min(size, storage.nbytes()));
    storage.set_data_ptr_noswap(std::move(resized));
    storage.set_nbytes(size);
  }
} hooks;

inline bool on_device(const Tensor& tensor) { return tensor.device().type() == kSim; }

inline Block* block_of(const Tensor& tensor) { return static_cast<Block*>(tensor.storage().data_ptr().get_context()); }

inline bool is_ordered_after(StreamId stream, int64_t tick) {
  return tick <= std::max(state.streams[current_stream][stream], state.host[stream]);
}

// Every use of a block must follow its transfers on other streams. FSDP's streams share blocks, so nothing else is checked.
inline void require_transfers_complete(Block& block) {
  for (auto [stream, tick] : block.transfers) {
    require(is_ordered_after(stream, tick), "stream ", current_stream, " does not wait for a transfer on stream ", stream);
  }
}

inline void record_read(const Tensor& tensor) {
  std::lock_guard lock(state.mutex);
  if (auto block = block_of(tensor)) {
    require_transfers_complete(*block);
    if (!is_capturing()) block->reads[current_stream] = next_tick();  // a capture runs nothing
  }
}

inline void record_write(const Tensor& tensor) {
  std::lock_guard lock(state.mutex);
  if (auto block = block_of(tensor)) {
    require_transfers_complete(*block);
    block->stream = current_stream;
    block->tick = next_tick();
  }
}

// A transfer must follow the block's last write, and an upload its reads too.
inline void require_ready_for_transfer(const Tensor& tensor, bool to_host) {
  std::lock_guard lock(state.mutex);
  auto block = block_of(tensor);
  auto uses = to_host ? Clock() : block->reads;
  merge(uses, {{block->stream, block->tick}});
  for (auto [stream, tick] : uses) {
    require(is_ordered_after(stream, tick), "stream ", current_stream, " transfers without waiting for stream ", stream);
  }
}

// Return a tensor with the layout of another one.
inline Tensor view_on(Storage storage, DispatchKey key, const Tensor& tensor) {
  auto view = at::detail::make_tensor<TensorImpl>(std::move(storage), DispatchKeySet(key), tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), std::optional(tensor.storage_offset()));
  view._set_conj(tensor.is_conj());
  view._set_neg(tensor.is_neg());
  return view;
}

// Return a CPU tensor over the same memory.
inline Tensor host_view(const Tensor& tensor) {
  require(!tensor.numel() || tensor.storage().data(), "use of freed device memory");
  auto owner = new Storage(tensor.storage());
  DataPtr data(owner->mutable_data(), owner, [](void* owner) { delete static_cast<Storage*>(owner); }, kCPU);
  Storage storage({}, owner->nbytes(), std::move(data), c10::GetCPUAllocator(), /*resizable=*/true);
  return view_on(std::move(storage), DispatchKey::CPU, tensor);
}

}  // namespace sim
