//! libllama's device, model, context and adapters behind safe calls.

use crate::bindings::{Api, Batch, Handle, TYPE_F32, c_path, owned};
use crate::messages::Gpu;
use starling_batching::{Chunk, Edit, Sizes};
use starling_compute::memory::LEAST_TOKENS;
use starling_machine::Os;
use std::path::Path;
use std::ptr::{null, null_mut};

const DISCRETE_GPU: i32 = 1;
const INTEGRATED_GPU: i32 = 2;

/// The discrete GPU with the most memory, or else an integrated one.
pub(crate) fn best_gpu(api: &Api) -> Option<(Handle, Gpu)> {
    // SAFETY: the indexes are below the count, and devices and their names live as long as the library.
    unsafe {
        let devices = (0..(api.ggml_backend_dev_count)()).map(|index| (api.ggml_backend_dev_get)(index));
        let kind = |device| (api.ggml_backend_dev_type)(device);
        let describe = |device| {
            let (mut free, mut total) = (0, 0);
            (api.ggml_backend_dev_memory)(device, &raw mut free, &raw mut total);
            let backend = owned((api.ggml_backend_dev_name)(device)).trim_end_matches(char::is_numeric).to_lowercase();
            let name = owned((api.ggml_backend_dev_description)(device));
            let shares_memory = kind(device) == INTEGRATED_GPU || Os::CURRENT == Os::MacOs;
            // For such a GPU, ggml does not subtract the main memory that other programs use.
            let limit_bytes = if shares_memory { starling_machine::memory().free_bytes } else { u64::MAX };
            (
                device,
                Gpu {
                    backend,
                    name,
                    total_bytes: total as u64,
                    free_bytes: limit_bytes.min(free as u64),
                    shares_memory,
                },
            )
        };
        let gpus = devices.filter(|device| [DISCRETE_GPU, INTEGRATED_GPU].contains(&kind(*device))).map(describe);
        gpus.max_by_key(|(device, gpu)| (kind(*device) == DISCRETE_GPU, gpu.total_bytes))
    }
}

fn int(number: usize) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

pub(crate) struct Model<'a> {
    api: &'a Api,
    weights: Handle,
    context: Handle,
    adapters: Option<Handle>,
    pub(crate) cache_tokens: usize,
}

impl<'a> Model<'a> {
    pub(crate) fn load(
        api: &'a Api,
        gpu: Option<Handle>,
        file: &Path,
        sizes: Sizes,
        threads: usize,
        is_f32: bool,
    ) -> Result<Self, String> {
        let (path, count) = (c_path(file)?, |number| int(number).cast_unsigned());
        // The model keeps its parameters.
        let devices = Box::leak(Box::new([gpu.unwrap_or(null_mut()), null_mut()]));
        // SAFETY: `Api::load` has checked the structures, the list of devices ends with null, and no null handle is used.
        unsafe {
            let mut params = (api.llama_model_default_params)().0;
            // A CPU repacks Q4_0, after which a mapped file would be in memory a second time.
            (params.devices, params.n_gpu_layers, params.use_mmap) = (devices.as_ptr(), gpu.map_or(0, |_| -1), 0);
            let weights = (api.llama_model_load_from_file)(path.as_ptr(), params);
            if weights.is_null() {
                return Err("it cannot load the model".into());
            }
            let mut params = (api.llama_context_default_params)().0;
            (params.n_batch, params.n_ubatch) = (count(sizes.pass_tokens), count(sizes.pass_tokens));
            (params.n_seq_max, params.n_threads, params.kv_unified) = (count(sizes.slots), [count(threads); 2], 1);
            if is_f32 {
                // Flash attention rounds to f16.
                (params.type_k_v, params.flash_attn_type) = ([TYPE_F32; 2], 0);
            }
            let smaller = |tokens: &usize| Some(tokens / 4 * 3).filter(|tokens| *tokens >= LEAST_TOKENS);
            for cache_tokens in std::iter::successors(Some(sizes.cache_tokens), smaller) {
                params.n_ctx = count(cache_tokens);
                let context = (api.llama_init_from_model)(weights, params);
                if !context.is_null() {
                    return Ok(Self { api, weights, context, adapters: None, cache_tokens });
                }
            }
            (api.llama_model_free)(weights);
        }
        Err("it cannot allocate a KV cache".into())
    }

    pub(crate) fn adapt(&mut self, file: Option<&Path>) -> Result<(), String> {
        let (api, path) = (self.api, file.map(c_path).transpose()?);
        // SAFETY: the old adapters are freed only once the context has let go of them. The new ones are loaded before
        // that, as the context tells adapters apart by their addresses.
        unsafe {
            let new = path.map(|path| (api.llama_adapter_lora_init)(self.weights, path.as_ptr()));
            let list = new.as_slice();
            if new == Some(null_mut())
                || (api.llama_set_adapters_lora)(self.context, list.as_ptr(), list.len(), &1.0) != 0
            {
                return Err("it cannot load the adapters".into());
            }
            std::mem::replace(&mut self.adapters, new).inspect(|old| (api.llama_adapter_lora_free)(*old));
        }
        Ok(())
    }

    pub(crate) fn edit(&mut self, edit: Edit) -> Result<(), String> {
        // SAFETY: the context is alive, and the library checks the slots.
        let is_done = unsafe {
            let memory = (self.api.llama_get_memory)(self.context);
            match edit {
                Edit::Truncate { slot, len } => (self.api.llama_memory_seq_rm)(memory, int(slot), int(len), -1),
                Edit::Share { from, to, len } => {
                    (self.api.llama_memory_seq_cp)(memory, int(from), int(to), 0, int(len));
                    true
                }
            }
        };
        if is_done { Ok(()) } else { Err(format!("it refused {edit:?}")) }
    }

    /// The logits of each output; `None` if the KV cache has no room.
    pub(crate) fn decode(&mut self, chunks: &[Chunk]) -> Result<Option<Vec<&[f32]>>, String> {
        let (mut tokens, mut positions, mut slots, mut wanted) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for chunk in chunks {
            tokens.extend(&chunk.tokens);
            positions.extend((chunk.start..).take(chunk.tokens.len()).map(int));
            slots.resize(tokens.len(), int(chunk.slot));
            wanted.resize(tokens.len() - chunk.outputs.len(), 0);
            wanted.resize(tokens.len(), 1);
        }
        let (ones, lists) = (vec![1; tokens.len()], slots.iter().map(std::ptr::from_ref).collect::<Vec<_>>());
        let batch = Batch {
            n_tokens: int(tokens.len()),
            token: tokens.as_ptr(),
            embd: null(),
            pos: positions.as_ptr(),
            n_seq_id: ones.as_ptr(),
            seq_id: lists.as_ptr(),
            logits: wanted.as_ptr(),
        };
        // SAFETY: each array has an entry for each token. A row has the vocabulary's length, and stays until the next
        // call, which the borrow of `self` rules out.
        unsafe {
            let vocab_size = (self.api.llama_vocab_n_tokens)((self.api.llama_model_get_vocab)(self.weights)) as usize;
            let row = |index| match (self.api.llama_get_logits_ith)(self.context, int(index)) {
                start if start.is_null() => Err("it has no logits for a token".to_owned()),
                start => Ok(std::slice::from_raw_parts(start, vocab_size)),
            };
            match (self.api.llama_decode)(self.context, batch) {
                0 => (0..wanted.len()).filter(|index| wanted[*index] == 1).map(row).collect::<Result<_, _>>().map(Some),
                1 => Ok(None),
                code => Err(format!("a forward pass failed with code {code}")),
            }
        }
    }
}

impl Drop for Model<'_> {
    fn drop(&mut self) {
        // SAFETY: each handle is freed once, after those that refer to it.
        unsafe {
            (self.api.llama_free)(self.context);
            self.adapters.inspect(|adapters| (self.api.llama_adapter_lora_free)(*adapters));
            (self.api.llama_model_free)(self.weights);
        }
    }
}
