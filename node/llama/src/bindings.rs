//! The part of `llama.h` and `ggml-backend.h` that the worker uses. Crates with bindings compile llama.cpp into the
//! program, with one GPU backend; this loads whichever build is installed.

use crate::{BUILD, INSTALL_COMMAND};
use libloading::Library;
use starling_machine::Os;
use starling_machine::c_runtime::remedy;
use std::ffi::{CStr, CString, c_char, c_void};
use std::path::Path;

/// That of [`BUILD`]. The library itself does not know its build, and conda-forge's calls itself build 1.
const GGML_VERSION: &str = "0.12.0";
pub(crate) const TYPE_F32: i32 = 0;
const TYPE_F16: i32 = 1;

/// A pointer to one of the library's objects.
pub(crate) type Handle = *mut c_void;

#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct ModelParams {
    pub(crate) devices: *const Handle,
    tensor_buft_overrides: Handle,
    pub(crate) n_gpu_layers: i32,
    split_mode: i32,
    main_gpu: i32,
    split_callback_and_overrides: [Handle; 4],
    vocab_only: u8,
    pub(crate) use_mmap: u8,
    further_flags: [u8; 6],
}

#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct ContextParams {
    pub(crate) n_ctx: u32,
    pub(crate) n_batch: u32,
    pub(crate) n_ubatch: u32,
    pub(crate) n_seq_max: u32,
    n_rs_seq: u32,
    /// For one token, and for a batch.
    pub(crate) n_threads: [u32; 2],
    /// Of the context, the rotary scaling, the pooling and the attention.
    types: [i32; 4],
    pub(crate) flash_attn_type: i32,
    rope_and_defragmentation: [u32; 8],
    eval_callback: [Handle; 2],
    pub(crate) type_k_v: [i32; 2],
    abort_callback: [Handle; 2],
    /// `embeddings`, `offload_kqv`, `no_perf`, `op_offload` and `swa_full`, without which no prefix could be reused.
    flags: [u8; 5],
    pub(crate) kv_unified: u8,
    samplers: Handle,
    n_samplers: usize,
}

#[repr(C)]
pub(crate) struct Batch {
    pub(crate) n_tokens: i32,
    pub(crate) token: *const u32,
    pub(crate) embd: *const f32,
    pub(crate) pos: *const i32,
    pub(crate) n_seq_id: *const i32,
    pub(crate) seq_id: *const *const i32,
    pub(crate) logits: *const i8,
}

/// A result with room for the longer structure of another build.
#[repr(C)]
pub(crate) struct Padded<T>(pub(crate) T, std::mem::MaybeUninit<[u8; 1024]>);

macro_rules! functions {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        pub(crate) struct Api {
            $(pub(crate) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        impl Api {
            fn find(libraries: &[Library]) -> Result<Self, String> {
                Ok(Self { $($name: symbol(libraries, stringify!($name))?,)* })
            }
        }
    };
}

functions! {
    ggml_backend_reg_count() -> usize;
    ggml_backend_load_all_from_path(*const c_char);
    ggml_backend_dev_count() -> usize;
    ggml_backend_dev_get(usize) -> Handle;
    ggml_backend_dev_by_type(i32) -> Handle;
    ggml_backend_dev_type(Handle) -> i32;
    ggml_backend_dev_name(Handle) -> *const c_char;
    ggml_backend_dev_description(Handle) -> *const c_char;
    ggml_backend_dev_memory(Handle, *mut usize, *mut usize);
    llama_backend_init();
    llama_model_default_params() -> Padded<ModelParams>;
    llama_context_default_params() -> Padded<ContextParams>;
    llama_model_load_from_file(*const c_char, ModelParams) -> Handle;
    llama_model_free(Handle);
    llama_model_get_vocab(Handle) -> Handle;
    llama_vocab_n_tokens(Handle) -> u32;
    llama_init_from_model(Handle, ContextParams) -> Handle;
    llama_free(Handle);
    llama_adapter_lora_init(Handle, *const c_char) -> Handle;
    llama_adapter_lora_free(Handle);
    llama_set_adapters_lora(Handle, *const Handle, usize, *const f32) -> i32;
    llama_get_memory(Handle) -> Handle;
    llama_memory_seq_rm(Handle, i32, i32, i32) -> bool;
    llama_memory_seq_cp(Handle, i32, i32, i32, i32);
    llama_decode(Handle, Batch) -> i32;
    llama_get_logits_ith(Handle, i32) -> *const f32;
}

fn other_build(got: &str) -> String {
    format!("expected build b{BUILD} with ggml {GGML_VERSION}, got one {got}; `{INSTALL_COMMAND}` installs that build")
}

fn symbol<T: Copy>(libraries: &[Library], name: &str) -> Result<T, String> {
    // SAFETY: the callers name each function's type as the pinned headers do, and the libraries stay loaded.
    let found = libraries.iter().find_map(|library| unsafe { library.get::<T>(name.as_bytes()) }.ok());
    found.map(|symbol| *symbol).ok_or_else(|| other_build(&format!("without `{name}`")))
}

pub(crate) fn c_path(path: &Path) -> Result<CString, String> {
    CString::new(path.as_os_str().as_encoded_bytes()).map_err(|error| error.to_string())
}

/// # Safety
/// `text` must be a C string.
pub(crate) unsafe fn owned(text: *const c_char) -> String {
    // SAFETY: the caller's promise.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

impl Api {
    /// Loads the libraries in `directory` for the rest of the process, with their backends.
    pub(crate) fn load(directory: &Path) -> Result<Self, String> {
        // In this order each finds the ones that it depends on, on every system.
        let open = |name| {
            // SAFETY: the operator has installed or named this library, and it runs in a process of its own.
            unsafe { Library::new(directory.join(libloading::library_filename(name))) }.map_err(|error| {
                let cause = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
                format!("expected its shared libraries in {}, got: {cause}", directory.display())
            })
        };
        let libraries = ["ggml-base", "ggml", "llama"].into_iter().map(open).collect::<Result<Vec<_>, _>>()?.leak();
        // SAFETY: the first three calls take nothing, and their results fit whatever the build. The others follow the check.
        unsafe {
            let version = owned(symbol::<unsafe extern "C" fn() -> *const c_char>(libraries, "ggml_version")?());
            if version != GGML_VERSION {
                return Err(other_build(&format!("with ggml {version}")));
            }
            let api = Self::find(libraries)?;
            // Several builds share a version of ggml. If their structures differ, the defaults are in other places.
            let (model, context) = ((api.llama_model_default_params)().0, (api.llama_context_default_params)().0);
            let is_pinned = (model.n_gpu_layers, model.use_mmap, model.further_flags) == (-1, 1, [0, 0, 0, 1, 0, 0])
                && (context.n_seq_max, context.n_threads, context.types) == (1, [4, 4], [0, -1, -1, -1])
                && (context.type_k_v, context.flags, context.kv_unified) == ([TYPE_F16; 2], [0, 1, 1, 1, 1], 0);
            if !is_pinned {
                return Err(other_build("with other structures"));
            }
            // The makers' builds load their backends at run time, and conda-forge's are linked to them.
            if (api.ggml_backend_reg_count)() == 0 {
                (api.ggml_backend_load_all_from_path)(c_path(directory)?.as_ptr());
            }
            if (api.ggml_backend_dev_by_type)(0).is_null() {
                return Err(format!("its CPU backend does not load; {}", remedy(Os::CURRENT)));
            }
            (api.llama_backend_init)();
            Ok(api)
        }
    }
}
