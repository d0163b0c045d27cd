//! The reader and the writer against the `safetensors` crate.

use std::collections::HashMap;

use safetensors::tensor::TensorView;

use super::*;

fn spec(name: &str, dtype: Dtype, shape: &[usize]) -> TensorSpec {
    TensorSpec { name: name.to_owned(), dtype, shape: shape.to_vec() }
}

/// A file in which every tensor counts up from `first`.
fn counting(specs: &[TensorSpec], metadata: &[(&str, &str)], first: u8) -> Vec<u8> {
    let mut sink = BTreeMap::new();
    let writer = SafetensorsWriter::new(specs.to_vec(), metadata);
    let written = writer.write(&mut sink, "file", |i, out| {
        (first..).take(specs[i].shape.iter().product()).try_for_each(|value| out.write_f32(&[f32::from(value)]))
    });
    written.unwrap();
    assert_eq!(sink["file"].len() as u64, writer.len_bytes());
    sink.remove("file").unwrap()
}

#[test]
fn the_writer_gives_the_bytes_of_the_safetensors_crate_and_the_reader_the_values() {
    let specs = [
        spec("b", Dtype::BF16, &[3, 1]),
        spec("z\"ü", Dtype::F32, &[2, 2]),
        spec("a", Dtype::F16, &[5]),
        spec("layers.10", Dtype::F32, &[0]),
        spec("layers.2", Dtype::F32, &[]),
    ];
    for metadata in [PYTORCH_METADATA, &[]] {
        let bytes = counting(&specs, metadata, 1);
        let files = TensorFiles::from_bytes(bytes.clone()).unwrap();
        let views = files.iter().map(|t| (&t.name, TensorView::new(t.dtype, t.shape.clone(), t.bytes()).unwrap()));
        let info = metadata.first().map(|(key, text)| HashMap::from([((*key).to_owned(), (*text).to_owned())]));
        assert_eq!(bytes, safetensors::serialize(views, info).unwrap());
        for name in ["a", "b", "z\"ü"] {
            let mut values = [0.0; 2];
            files.get(name).unwrap().read_f32(1, &mut values).unwrap();
            assert_eq!(values.to_vec(), [2.0, 3.0], "{name}");
        }
    }
}

#[test]
fn a_tensor_of_another_length_than_its_header_says_is_not_written() {
    for count in [2, 4] {
        let writer = SafetensorsWriter::new([spec("a", Dtype::F32, &[3])], &[]);
        let e = writer.write(&mut BTreeMap::new(), "file", |_, out| out.write_f32(&vec![0.0; count])).unwrap_err();
        let CheckpointError::Write { source, .. } = e else { panic!("{e}") };
        assert_eq!(source.to_string(), format!("tensor `a`: expected 12 bytes, got {}", 4 * count));
    }
}

#[test]
fn the_index_decides_between_two_tensors_of_one_name() {
    for (place, want) in [("one", 1.0), ("two", 2.0)] {
        let shard = |first| counting(&[spec("a", Dtype::F32, &[1])], &[], first);
        let index = json!({ "weight_map": { "a": place } }).to_string().into_bytes();
        let files = named_files([("one".into(), shard(1)), ("two".into(), shard(2)), (INDEX_FILE.into(), index)]);
        let files = TensorFiles::open(&files).unwrap();
        let tensor = files.get("a").unwrap();
        assert_eq!((tensor.file.as_str(), tensor.to_f32().unwrap()), (place, vec![want]));
    }
}
