// Register the simulated accelerator as PyTorch's PrivateUse1 device.
#include <ATen/NativeFunctions.h>
#include <torch/csrc/utils/pybind.h>
#include <torch/library.h>

#include "collectives.h"
#include "operators.h"

REGISTER_ALLOCATOR(sim::kSim, &sim::device_allocator)
C10_REGISTER_GUARD_IMPL(PrivateUse1, sim::Guard);

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) {
  library.fallback(torch::CppFunction::makeFromBoxedFunction<&sim::fallback>());
}

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", sim::empty);
  library.impl("empty_strided", sim::empty_strided);
  library.impl("resize_", sim::resize);
  library.impl("_copy_from", sim::copy_from);
  library.impl("record_stream", [](at::Tensor&, at::Stream) {});
  library.impl("set_.source_Storage_storage_offset", sim::set_storage);
  // One kernel, as on recent GPUs. PyTorch's generic version copies the offsets to the host, which a capture forbids.
  library.impl("_grouped_mm", torch::CppFunction::makeFromBoxedFunction<&sim::fallback>());
  // These change only metadata.
  library.impl("set_.source_Storage", at::native::set_);
  library.impl("set_.source_Tensor", at::native::set_tensor_);
  library.impl("as_strided", at::native::as_strided_tensorimpl);
  library.impl("view", at::native::view);
  library.impl("unfold", at::native::unfold);
  library.impl("_reshape_alias", at::native::_reshape_alias);
  library.impl("view_as_real", at::native::view_as_real);
  library.impl("view_as_complex", at::native::view_as_complex);
}

PYBIND11_MODULE(_simulator, module) {
  at::RegisterPrivateUse1HooksInterface(&sim::hooks);
  module.def("set_device_count", [](int count) { sim::state.device_count = count; });
  module.def("cudaHostRegister", [](uintptr_t data, size_t size, int) { sim::pin(reinterpret_cast<void*>(data), size); });
  module.def("cudaHostUnregister", [](uintptr_t data) { sim::unpin(reinterpret_cast<void*>(data)); });
  module.def("backend", [](sim::BackendPtr gloo) -> sim::BackendPtr { return c10::make_intrusive<sim::Collectives>(gloo); });
  pybind11::class_<sim::Graph>(module, "Graph")
      .def(pybind11::init())
      .def("begin", &sim::Graph::begin)
      .def("end", &sim::Graph::end)
      .def("replay", &sim::Graph::replay, pybind11::call_guard<pybind11::gil_scoped_release>());
  module.def("counters", [] {
    std::lock_guard lock(sim::state.mutex);
    return sim::state.counters;
  });
}
