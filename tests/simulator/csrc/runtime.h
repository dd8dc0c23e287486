// Devices, streams and events. Work runs at once; vector clocks record what CUDA would guarantee to be complete.
#pragma once

#include <ATen/ATen.h>
#include <pybind11/pybind11.h>
#include <unistd.h>

#include <chrono>
#include <iostream>
#include <list>
#include <map>
#include <mutex>

namespace sim {
using namespace at;

constexpr auto kSim = DeviceType::PrivateUse1;

// For each stream, the number of its operations that are known to be complete.
using Clock = std::map<StreamId, int64_t>;

// A non-blocking copy from or to pinned memory. It completes when the host waits for it.
struct PendingCopy {
  StreamId stream;
  int64_t tick;
  Tensor host, values;
  bool to_host;
};

// Copying or freeing a tensor may take the GIL, so a thread must not hold that while it waits for this mutex.
struct Mutex : std::recursive_mutex {
  void lock() {
    if (try_lock()) return;
    std::optional<pybind11::gil_scoped_release> released;
    if (Py_IsInitialized() && PyGILState_Check()) released.emplace();
    recursive_mutex::lock();
  }
};

struct State {
  Mutex mutex;
  DeviceIndex device_count = 0;
  StreamId last_stream = 0;
  std::map<StreamId, Clock> streams;
  Clock host;
  std::list<PendingCopy> pending;
  std::map<const char*, size_t> pinned;  // the sizes of the ranges, by their start
  std::map<std::string, int64_t> counters;
  std::optional<std::pair<StreamId, int64_t>> capture;  // the stream and the tick at which a capture began
};

inline State& state = *new State;  // never destroyed: tensors outlive static objects
inline thread_local DeviceIndex current_device = 0;  // as in CUDA, a new thread starts on device 0
inline thread_local StreamId current_stream = 0;

// Log the violation before throwing, so that tests see it even if the caller swallows the error.
template <class... Words>
void require(bool holds, const Words&... words) {
  if (holds) return;
  std::string message = c10::str("simulator violation: ", words...);
  std::cerr << message << std::endl;
  TORCH_CHECK(false, message);
}

inline void count(const std::string& name, int64_t amount = 1) {
  std::lock_guard lock(state.mutex);
  state.counters[name] += amount;
}

// Called wherever CUDA would create a context.
inline void use_device(int device) {
  const char* rank = std::getenv("LOCAL_RANK");
  require(device < state.device_count, "invalid device ordinal ", device);
  if (rank) require(device == std::atoi(rank), "local rank ", rank, " uses device ", device);
}

inline void merge(Clock& into, const Clock& other) {
  for (auto [stream, tick] : other) into[stream] = std::max(into[stream], tick);
}

inline Clock clock_of(StreamId stream) {
  std::lock_guard lock(state.mutex);
  return state.streams[stream];
}

inline int64_t next_tick() {
  std::lock_guard lock(state.mutex);
  return ++state.streams[current_stream][current_stream];
}

// As in CUDA, a stream joins a capture by waiting for a stream that is in it.
inline bool is_capturing() {
  std::lock_guard lock(state.mutex);
  return state.capture && state.streams[current_stream][state.capture->first] >= state.capture->second;
}

inline Tensor bytes_of(const Tensor& tensor) { return tensor.contiguous().reshape(-1).view(kByte); }

// A wait that covers all work of the default stream leaves the device idle, and counts as a drain.
inline void host_waits_for(const Clock& clock) {
  require(!is_capturing(), "the host waits for the device during a capture");
  use_device(current_device);
  count("host_syncs");
  if (Clock(clock)[0] == clock_of(0)[0] && gettid() == getpid()) count("drains");
  std::list<PendingCopy> complete;
  std::lock_guard lock(state.mutex);
  merge(state.host, clock);
  for (auto next = state.pending.begin(); next != state.pending.end();) {
    auto copy = next++;
    if (copy->tick <= state.host[copy->stream]) complete.splice(complete.end(), state.pending, copy);
  }
  for (auto& copy : complete) {
    if (copy.to_host) {
      copy.host.copy_(copy.values);
    } else {
      require(bytes_of(copy.host).equal(bytes_of(copy.values)), "pinned memory changed during a copy to the device");
    }
  }
}

// An event is the clock of its stream when it was recorded, with the host's time.
struct Event {
  Clock clock;
  std::chrono::steady_clock::time_point time = std::chrono::steady_clock::now();
};

struct Guard : c10::impl::DeviceGuardImplInterface {
  static Stream stream_on(Device device, StreamId id) {
    return Stream(Stream::UNSAFE, Device(kSim, device.has_index() ? device.index() : current_device), id);
  }

  DeviceType type() const override { return kSim; }
  DeviceIndex deviceCount() const noexcept override { return state.device_count; }
  Device getDevice() const override { return {kSim, current_device}; }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override {
    if (device.has_index()) current_device = device.index();
  }
  Device exchangeDevice(Device device) const override {
    auto before = getDevice();
    setDevice(device);
    return before;
  }

  Stream getStream(Device device) const override { return stream_on(device, current_stream); }
  Stream getDefaultStream(Device device) const override { return stream_on(device, 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream getNewStream(Device device, int) const override {
    std::lock_guard lock(state.mutex);
    return stream_on(device, ++state.last_stream);
  }
  Stream exchangeStream(Stream stream) const override {
    return stream_on(stream.device(), std::exchange(current_stream, stream.id()));
  }

  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
  void record(void** event, const Stream& stream, DeviceIndex device, c10::EventFlag) const override {
    use_device(stream.device_index());
    destroyEvent(*event, device);
    *event = new Event{clock_of(stream.id())};
  }
  void block(void* event, const Stream& stream) const override {
    std::lock_guard lock(state.mutex);
    if (event) merge(state.streams[stream.id()], static_cast<Event*>(event)->clock);
  }

  double elapsedTime(void* start, void* end, DeviceIndex) const override {
    std::chrono::duration<double, std::milli> elapsed = static_cast<Event*>(end)->time - static_cast<Event*>(start)->time;
    return elapsed.count();
  }

  // The device is as slow as CUDA allows: an event is complete only once the host has waited for it or for later work.
  bool queryEvent(void* event) const override {
    std::lock_guard lock(state.mutex);
    auto is_complete = [](auto& entry) { return entry.second <= state.host[entry.first]; };
    return !event || std::ranges::all_of(static_cast<Event*>(event)->clock, is_complete);
  }
  bool queryStream(const Stream& stream) const override {
    synchronizeStream(stream);
    return true;
  }
  void synchronizeEvent(void* event) const override {
    if (event) host_waits_for(static_cast<Event*>(event)->clock);
  }
  void synchronizeStream(const Stream& stream) const override {
    use_device(stream.device_index());
    host_waits_for(clock_of(stream.id()));
  }
  void synchronizeDevice(DeviceIndex device) const override {
    use_device(device);
    Clock all;
    {
      std::lock_guard lock(state.mutex);
      for (auto& [stream, clock] : state.streams) merge(all, clock);
    }
    host_waits_for(all);
  }
};

}  // namespace sim
