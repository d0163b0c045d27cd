//! Every shader as naga translates it for Vulkan, Metal and DirectX. Whether drivers accept the result is not shown.

use naga::back::{hlsl, msl, spv};
use naga::valid::{Capabilities, ValidationFlags, Validator};

use super::kernels::Kernel;
use crate::gpu::ops::Layout;
use crate::kernels::attention::AttentionShape;

fn kernels() -> Vec<Kernel> {
    let mut kernels = vec![
        Kernel::Rows { layout: Layout::Rows },
        Kernel::Norm,
        Kernel::Swiglu,
        Kernel::Logprob,
        Kernel::Draw,
        Kernel::WeightsBack { layout: Layout::F32 },
        Kernel::WeightsBack { layout: Layout::Rows },
        Kernel::NormBack,
        Kernel::SwigluBack,
        Kernel::LogprobBack,
        Kernel::Columns,
        Kernel::Gather { layout: Layout::F32 },
        Kernel::Gather { layout: Layout::Rows },
        Kernel::Squares,
        Kernel::Round { halves: true },
        Kernel::Round { halves: false },
        Kernel::AdamW,
    ];
    for layout in [Layout::F32, Layout::Bf16, Layout::Q8] {
        kernels.extend([1, 4].map(|rows| Kernel::ProductFew { rows, layout }));
        kernels.extend([Kernel::Rows { layout }, Kernel::ProductMany { layout }, Kernel::InputsBack { layout }]);
    }
    for head_dim in [6, 64, 128] {
        let shape = AttentionShape { heads: 6, kv_heads: 2, head_dim };
        kernels.extend([Kernel::Join { shape }, Kernel::Deltas { shape }]);
        for halves in [false, true] {
            kernels.extend([Kernel::Attend { shape, halves }, Kernel::AttendWide { shape, halves }]);
            kernels.extend([Kernel::QueriesBack { shape, halves }, Kernel::KeysBack { shape, halves }]);
            kernels.extend([true, false].map(|norms| Kernel::Heads { shape, norms, halves }));
        }
        kernels.extend([true, false].map(|norms| Kernel::HeadsBack { shape, norms }));
    }
    kernels
}

#[test]
fn every_shader_is_translated_for_vulkan_metal_and_directx() {
    for kernel in kernels() {
        let source = kernel.source();
        let module = naga::front::wgsl::parse_str(&source).unwrap_or_else(|e| {
            panic!("{kernel:?}: {}", e.emit_to_string(&source));
        });
        let mut validator = Validator::new(ValidationFlags::all(), Capabilities::IMMEDIATES);
        let info = validator.validate(&module).unwrap_or_else(|e| panic!("{kernel:?}: {}", e.emit_to_string(&source)));

        let shared = module.global_variables.iter().filter(|(_, v)| v.space == naga::AddressSpace::WorkGroup);
        let bytes: u32 = shared.map(|(_, v)| module.types[v.ty].inner.size(module.to_ctx()).next_multiple_of(16)).sum();
        assert!(bytes <= 16_384, "{kernel:?} takes {bytes} bytes of workgroup memory, more than Vulkan guarantees");

        let words = spv::write_vec(&module, &info, &spv::Options::default(), None).unwrap();
        assert_eq!(words[0], 0x0723_0203, "{kernel:?}: SPIR-V begins with its magic number");

        let options = msl::Options { lang_version: (2, 4), fake_missing_bindings: true, ..msl::Options::default() };
        let metal = msl::write_string(&module, &info, &options, &msl::PipelineOptions::default());
        assert!(metal.unwrap_or_else(|e| panic!("{kernel:?}: {e}")).0.contains("kernel void"), "{kernel:?}");

        let mut directx = String::new();
        let options = hlsl::Options {
            shader_model: hlsl::ShaderModel::V6_0,
            immediates_target: Some(hlsl::BindTarget::default()),
            ..hlsl::Options::default()
        };
        let pipeline = hlsl::PipelineOptions::default();
        hlsl::Writer::new(&mut directx, &options, &pipeline)
            .write(&module, &info, None)
            .unwrap_or_else(|e| panic!("{kernel:?}: {e}"));
        assert!(directx.contains("numthreads"), "{kernel:?}");
    }
}
