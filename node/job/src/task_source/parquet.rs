//! Rows of Parquet files.
//!
//! The library's own feature for zstd would change the build of the C library that RocksDB shares. So this module
//! unpacks the pages that zstd packed: the library is told that their column is not compressed, and hands them over as
//! they are.

mod values;

use anyhow::bail;
use bytes::Bytes;
use parquet::basic::CompressionCodec;
use parquet::bloom_filter::Sbbf;
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::RowGroupMetaData;
use parquet::file::reader::{FileReader, RowGroupReader};
use parquet::file::serialized_reader::{SerializedFileReader, SerializedPageReader};
use parquet::record::reader::{RowIter, TreeBuilder};
use parquet::schema::types::Type;
use std::fs::File;
use std::sync::Arc;
use zstd_safe::{DCtx, InBuffer, OutBuffer};

/// First bytes of a Parquet file.
pub(super) const MAGIC: &[u8] = b"PAR1";
/// Longest page, unpacked. Writers aim at 1 MiB, but may put a thousand long rows into one.
const PAGE_LEN_BYTES_MAX: usize = 1 << 30;
/// Rows that are decoded at a time. Their pages stay in memory meanwhile.
const ROWS_AT_ONCE: usize = 8;

/// Hands each row of `file` to `add`, with the values as JSON.
///
/// # Errors
/// The library's error, or the name of a compression that is not supported.
pub(super) fn read(file: File, mut add: impl FnMut(Vec<(String, String)>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let reader = SerializedFileReader::new(file.try_clone()?)?;
    let file = Arc::new(file);
    for i in 0..reader.num_row_groups() {
        let group = RowGroup { file: file.clone(), inner: reader.get_row_group(i)? };
        for column in group.metadata().columns() {
            match column.compression_codec() {
                CompressionCodec::UNCOMPRESSED
                | CompressionCodec::SNAPPY
                | CompressionCodec::GZIP
                | CompressionCodec::ZSTD => {}
                other => bail!("expected columns compressed by zstd, Snappy or gzip, or not at all, got {other:?}"),
            }
        }
        for row in
            TreeBuilder::new().with_batch_size(ROWS_AT_ONCE).as_iter(group.metadata().schema_descr_ptr(), &group)?
        {
            let mut columns = values::columns(&row?, group.metadata().schema_descr().root_schema());
            // pandas stores its index in this column, but only after a shuffle or a filter.
            columns.retain(|(name, _)| name != "__index_level_0__");
            add(columns)?;
        }
    }
    Ok(())
}

struct RowGroup<'a> {
    file: Arc<File>,
    inner: Box<dyn RowGroupReader + 'a>,
}

impl RowGroupReader for RowGroup<'_> {
    fn metadata(&self) -> &RowGroupMetaData {
        self.inner.metadata()
    }

    fn num_columns(&self) -> usize {
        self.inner.num_columns()
    }

    fn get_column_page_reader(&self, i: usize) -> ParquetResult<Box<dyn PageReader>> {
        let column = self.metadata().column(i);
        if column.compression_codec() != CompressionCodec::ZSTD {
            return self.inner.get_column_page_reader(i);
        }
        let as_it_is = column.clone().into_builder().set_compression_codec(CompressionCodec::UNCOMPRESSED).build()?;
        let rows = usize::try_from(self.metadata().num_rows())?;
        Ok(Box::new(Unpacked(SerializedPageReader::new(self.file.clone(), &as_it_is, rows, None)?)))
    }

    fn get_column_bloom_filter(&self, i: usize) -> Option<&Sbbf> {
        self.inner.get_column_bloom_filter(i)
    }

    fn get_row_iter(&self, projection: Option<Type>) -> ParquetResult<RowIter<'_>> {
        RowIter::from_row_group(projection, self)
    }
}

/// Reads pages that zstd packed.
struct Unpacked(SerializedPageReader<File>);

impl Iterator for Unpacked {
    type Item = ParquetResult<Page>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}

impl PageReader for Unpacked {
    fn get_next_page(&mut self) -> ParquetResult<Option<Page>> {
        let Some(mut page) = self.0.get_next_page()? else { return Ok(None) };
        match &mut page {
            Page::DataPage { buf, .. } | Page::DictionaryPage { buf, .. } => *buf = unpack(buf, 0)?,
            Page::DataPageV2 { buf, def_levels_byte_len, rep_levels_byte_len, is_compressed: true, .. } => {
                *buf = unpack(buf, *def_levels_byte_len as usize + *rep_levels_byte_len as usize)?;
            }
            Page::DataPageV2 { .. } => {}
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> ParquetResult<Option<PageMetadata>> {
        self.0.peek_next_page()
    }

    fn skip_next_page(&mut self) -> ParquetResult<()> {
        self.0.skip_next_page()
    }
}

/// A page whose first `plain` bytes are not packed.
fn unpack(page: &[u8], plain: usize) -> ParquetResult<Bytes> {
    let wrong = |what: &str| ParquetError::General(format!("a page compressed by zstd: {what}"));
    let (plain, packed) = page.split_at_checked(plain).ok_or_else(|| wrong("it is cut off"))?;
    let mut whole = plain.to_vec();
    let (mut context, mut input) = (DCtx::create(), InBuffer::around(packed));
    let mut part = vec![0; DCtx::out_size()];
    // Remaining bytes of a frame; 0 behind its end.
    let mut left = packed.len();
    while left > 0 || input.pos < packed.len() {
        let mut output = OutBuffer::around(&mut part[..]);
        let message = context.decompress_stream(&mut output, &mut input);
        left = message.map_err(|code| wrong(zstd_safe::get_error_name(code)))?;
        if left > 0 && output.as_slice().is_empty() && input.pos == packed.len() {
            return Err(wrong("it is cut off"));
        }
        whole.extend_from_slice(output.as_slice());
        if whole.len() > PAGE_LEN_BYTES_MAX {
            return Err(wrong(&format!("expected at most {} MiB", PAGE_LEN_BYTES_MAX >> 20)));
        }
    }
    Ok(whole.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Pages as polars writes them by default, and pyarrow with `data_page_version="2.0"`, which packs them in part.
    #[test]
    fn columns_compressed_by_zstd_are_read() {
        let files: [&[u8]; 2] = [include_bytes!("zstd-polars.parquet"), include_bytes!("zstd-pages-v2.parquet")];
        for file in files {
            let mut rows = Vec::new();
            read(super::super::rows::tests::file_of(file), |row| {
                let parsed = row.into_iter().map(|(name, json)| (name, serde_json::from_str(&json).unwrap()));
                rows.push(serde_json::Value::Object(parsed.collect()));
                Ok(())
            })
            .unwrap();
            let expected = [
                json!({ "question": "1+1", "answer": 2, "tags": ["a"] }),
                json!({ "question": "größer", "answer": null, "tags": ["b", "c"] }),
            ];
            assert_eq!(rows, expected);
        }
        let error = unpack(&[0x28, 0xb5, 0x2f, 0xfd, 0x20], 0).unwrap_err().to_string();
        assert!(error.contains("it is cut off"), "{error}");
    }
}
