// Factories, copies, and a fallback that runs all other operators with their CPU kernels.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "graphs.h"

namespace sim {

constexpr DispatchKeySet kKeys(DispatchKey::PrivateUse1);

inline Tensor empty(IntArrayRef size, std::optional<ScalarType> dtype, std::optional<Layout>, std::optional<Device> device,
                    std::optional<bool>, std::optional<MemoryFormat> format) {
  OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(size, &device_allocator, kKeys, dtype_or_default(dtype), format);
}

inline Tensor empty_strided(IntArrayRef size, IntArrayRef stride, std::optional<ScalarType> dtype, std::optional<Layout>,
                            std::optional<Device> device, std::optional<bool>) {
  OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(size, stride, &device_allocator, kKeys, dtype_or_default(dtype));
}

inline void grow_storage(const Tensor& tensor) {
  auto size = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), tensor.storage_offset());
  if (size > tensor.storage().nbytes()) hooks.resizePrivateUse1Bytes(tensor.storage(), size);
}

inline const Tensor& resize(const Tensor& tensor, IntArrayRef size, std::optional<MemoryFormat>) {
  if (tensor.sizes() != size) tensor.unsafeGetTensorImpl()->set_sizes_contiguous(size);
  grow_storage(tensor);
  return tensor;
}

inline Tensor& set_storage(Tensor& tensor, Storage storage, int64_t offset, IntArrayRef size, IntArrayRef stride) {
  auto impl = tensor.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(storage);
  impl->set_storage_offset(offset);
  stride.data() ? impl->set_sizes_and_strides(size, stride) : impl->set_sizes_contiguous(size);
  grow_storage(tensor);
  return tensor;
}

inline Tensor copy_from(const Tensor& from, const Tensor& to, bool non_blocking) {
  if (!to.numel()) return to;
  auto source = host_view(from), target = host_view(to);
  bool to_host = !on_device(to);
  if (on_device(from) && on_device(to)) {
    record_read(from);
    record_write(to);
    capture(copy_from, from, to, non_blocking);
    target.copy_(source);
    return to;
  }
  require(!is_capturing(), "a copy between the host and the device during a capture");
  require_ready_for_transfer(to_host ? from : to, to_host);
  if (!to_host) record_write(to);
  count(to_host ? "bytes_to_host" : "bytes_to_device", to.nbytes());
  if (current_stream == 0) count("bytes_on_default_stream", to.nbytes());
  if (!non_blocking || !hooks.isPinnedPtr((to_host ? to : from).storage().data())) {
    host_waits_for(clock_of(current_stream));
    target.copy_(source);
    return to;
  }
  if (!to_host) {
    target.copy_(source);
  } else if (to.is_floating_point()) {
    target.fill_(NAN);
  }
  PendingCopy copy{current_stream, next_tick(), to_host ? target : source, source.clone(), to_host};
  std::lock_guard lock(state.mutex);
  state.pending.push_back(copy);
  if (current_stream != 0) block_of(to_host ? from : to)->transfers[current_stream] = copy.tick;
  return to;
}

// One call of a CPU kernel: maps device arguments to host views, and results back to the device.
class HostCall {
 public:
  explicit HostCall(const std::string& name) : name_(name) {}

  void lower(IValue& value, const c10::Argument& argument) {
    if (value.isTensor()) {
      bool scalar_input = value.toTensor().defined() && value.toTensor().dim() == 0 && !argument.alias_info();
      value = lower(value.toTensor(), argument, scalar_input);
    } else if (value.isTensorList()) {
      auto tensors = value.toTensorVector();
      for (auto& tensor : tensors) tensor = lower(tensor, argument, false);
      value = tensors;
    } else if (value.isOptionalTensorList()) {
      c10::List<std::optional<Tensor>> indices;
      for (auto& index : value.toOptionalTensorVector()) indices.push_back(index ? lower(*index, argument, true) : index);
      value = indices;
    } else if (value.isDevice()) {
      device_ = value.toDevice();
      value = Device(kCPU);
    }
  }

  void record_uses() {
    for (auto& [tensor, host, written] : operands_) {
      record_read(tensor);
      if (!written) continue;
      if (host.sizes() != tensor.sizes() || host.strides() != tensor.strides()) {  // the kernel resized an output
        auto values = host.clone();
        host_view(sim::resize(tensor, values.sizes(), {})).copy_(values);
      }
      record_write(tensor);
    }
  }

  void lift(IValue& value) {
    if (value.isTensor()) {
      value = lifted(value.toTensor());
    } else if (value.isTensorList()) {
      auto tensors = value.toTensorVector();
      for (auto& tensor : tensors) tensor = lifted(tensor);
      value = tensors;
    }
  }

 private:
  struct Operand {
    Tensor tensor, host;
    bool written;
  };

  // As in CUDA, only indices and scalar inputs may be on the host.
  Tensor lower(const Tensor& tensor, const c10::Argument& argument, bool may_be_on_host) {
    if (!tensor.defined() || (may_be_on_host && !on_device(tensor))) return tensor;
    require(on_device(tensor) && device_.value_or(tensor.device()) == tensor.device(),
            "expected all tensors on the same device, but ", name_, " got ", argument.name(), " on ", tensor.device());
    bool written = argument.alias_info();
    TORCH_CHECK(!written || argument.alias_info()->isWrite(), "register the view operator ", name_, " in module.cpp");
    device_ = tensor.device();
    for (auto& operand : operands_) {
      if (!operand.tensor.is_same(tensor)) continue;
      operand.written |= written;
      return operand.host;
    }
    operands_.push_back({tensor, host_view(tensor), written});
    return operands_.back().host;
  }

  Tensor lifted(const Tensor& host) {
    if (!host.defined()) return host;
    for (auto& operand : operands_) {
      if (operand.host.is_same(host)) return operand.tensor;
    }
    auto result = at::empty_like(host, host.options().device(device_));
    host_view(result).copy_(host);
    record_write(result);
    return result;
  }

  const std::string& name_;
  std::optional<Device> device_;
  std::vector<Operand> operands_;
};

// Operators whose result, or its shape, CUDA has to read on the host.
inline const std::set<std::string> kSynchronizing = {
    "aten::_local_scalar_dense", "aten::equal", "aten::nonzero", "aten::masked_select", "aten::_unique2"};

inline void run_on_host(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  auto& schema = op.schema();
  HostCall call(schema.name());
  auto value = stack->end() - schema.arguments().size();
  for (auto& argument : schema.arguments()) call.lower(*value++, argument);
  if (kSynchronizing.contains(schema.name())) host_waits_for(clock_of(current_stream));
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
  call.record_uses();
  for (value = stack->end() - schema.returns().size(); value != stack->end(); value++) call.lift(*value);
}

inline void copy_result(const IValue& from, const IValue& to) {
  if (from.isTensorList()) {
    for (size_t i = 0; i < from.toListRef().size(); i++) copy_result(from.toListRef()[i], to.toListRef()[i]);
  } else if (from.isTensor() && from.toTensor().defined() && block_of(from.toTensor()) != block_of(to.toTensor())) {
    copy_from(from.toTensor(), to.toTensor(), false);
  }
}

inline void fallback(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  if (!is_capturing()) return run_on_host(op, stack);
  auto arguments = torch::jit::last(*stack, op.schema().arguments().size()).vec();
  Graph::capturing->bind(arguments);  // saves their bytes; an output may get its address only in the call
  run_on_host(op, stack);
  auto repeat = [op](torch::jit::Stack& values, torch::jit::Stack& results) {
    run_on_host(op, &values);
    for (size_t i = 0; i < results.size(); i++) copy_result(values[i], results[i]);
  };
  capture(repeat, arguments, torch::jit::last(*stack, op.schema().returns().size()).vec());
}

}  // namespace sim
