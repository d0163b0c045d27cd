//! The assignment of tensors to files, and the writing of weights by it.

use std::collections::BTreeMap;

use serde_json::json;
use starling_checkpoint::CheckpointError;
use starling_checkpoint::tensor_files::{
    BLOCK_VALUES, Dtype, INDEX_FILE, PYTORCH_METADATA, SINGLE_FILE, SafetensorsWriter, TensorSpec, blocks, write_error,
};
use starling_protocol::files::FileSink;

use super::{Source, Weights};

/// Which file has which tensor. It holds no file open.
#[derive(Clone, Debug)]
pub(crate) struct FileLayout {
    /// For each file, the places of its tensors in the model's order.
    files: BTreeMap<String, Vec<usize>>,
    has_index: bool,
}

impl FileLayout {
    /// One file with all `count` tensors.
    pub(super) fn single(count: usize) -> Self {
        Self { files: BTreeMap::from([(SINGLE_FILE.to_owned(), (0..count).collect())]), has_index: false }
    }
}

impl Weights {
    /// The layout of the files that these weights lie in; a single file for weights in memory.
    pub(crate) fn layout(&self) -> FileLayout {
        let Source::Files { files, tensors } = &self.base.source else {
            return FileLayout::single(self.shapes().len());
        };
        let mut layout = FileLayout { files: BTreeMap::new(), has_index: files.files().contains_key(INDEX_FILE) };
        for (i, (_, tensor)) in tensors.iter().enumerate() {
            layout.files.entry(tensor.file.clone()).or_default().push(i);
        }
        layout
    }

    /// Writes all tensors in `dtype`, with adapters merged: equal weights give equal bytes.
    pub(crate) fn write(
        &self,
        layout: &FileLayout,
        dtype: Dtype,
        sink: &mut dyn FileSink,
    ) -> Result<(), CheckpointError> {
        let shapes = self.shapes();
        let (mut total_size, mut weight_map, mut values) = (0, BTreeMap::new(), Vec::new());
        for (file, places) in &layout.files {
            let spec = |i: &usize| TensorSpec { name: shapes[*i].0.to_owned(), dtype, shape: shapes[*i].1.to_vec() };
            let writer = SafetensorsWriter::new(places.iter().map(spec), PYTORCH_METADATA);
            writer.write(sink, file, |i, out| {
                let tensor = self.merged(places[i])?;
                for block in blocks(tensor.count(), BLOCK_VALUES) {
                    values.resize(block.len(), 0f32);
                    tensor.read(block.start, &mut values);
                    out.write_f32(&values)?;
                }
                self.check_files()
            })?;
            total_size += writer.data_bytes();
            weight_map.extend(places.iter().map(|i| (shapes[*i].0, file)));
        }
        if layout.has_index {
            let index =
                format!("{:#}\n", json!({ "metadata": { "total_size": total_size }, "weight_map": weight_map }));
            let out = sink.create(INDEX_FILE, index.len() as u64).map_err(write_error(INDEX_FILE))?;
            out.write_all(index.as_bytes()).map_err(write_error(INDEX_FILE))?;
        }
        Ok(())
    }
}
