use super::*;
use crate::blobs::{get_blob, has_blob, is_held, missing_chunks, put_manifest_bytes};
use crate::{MemoryStore, RocksOptions, RocksStore, SharedStore, audit, fsck};
use rand::{RngExt, SeedableRng};

const MIB: usize = CHUNK_LEN_BYTES;

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rand_chacha::ChaCha8Rng::seed_from_u64(seed).fill(&mut bytes[..]);
    bytes
}

fn on_both(test: impl Fn(SharedStore)) {
    test(Arc::new(MemoryStore::new()));
    let dir = tempfile::tempdir().unwrap();
    test(Arc::new(RocksStore::open(dir.path(), &RocksOptions::default()).unwrap()));
}

fn write(store: &SharedStore, files: &[(&str, &[u8])]) -> FilesWriter {
    let mut writer = FilesWriter::new(store.clone());
    for (name, bytes) in files {
        writer.begin(name, bytes.len() as u64).unwrap();
        bytes.chunks(300_007).for_each(|piece| writer.append(piece).unwrap());
    }
    writer
}

#[test]
fn written_files_are_listed_mapped_and_served_by_chunk() {
    on_both(|store| {
        let (a, b) = (noise(1, 2 * MIB + 5), noise(2, MIB));
        let manifest = write(&store, &[("a", &a), ("b", &b), ("empty", &[])]).finish().unwrap();
        assert_eq!(manifest.len_bytes, 3 * MIB as u64 + 5);
        assert!(is_held(&store, &manifest).unwrap());
        let list = list_of(&store, &manifest).unwrap().unwrap();
        for (name, bytes) in [("a", &a), ("b", &b), ("empty", &Vec::new())] {
            assert_eq!(list.files[name], Manifest::of(bytes));
            assert!(map_checked(&store, &list.files[name]).unwrap().unwrap().bytes() == bytes);
            for chunk in bytes.chunks(MIB) {
                assert!(get_blob(&store, Hash::of(chunk)).unwrap().unwrap() == chunk);
            }
        }
        assert!(store.size_bytes().unwrap() > manifest.len_bytes);
        assert!(fsck(&store, &[("weights".into(), manifest.clone())]).unwrap().findings.is_empty());

        delete(&store, Hash::of(&a)).unwrap();
        assert_eq!(missing_chunks(&store, &manifest).unwrap(), list.files["a"].chunks);
        assert!(!has_blob(&store, list.files["a"].chunks[0]).unwrap());
        assert_eq!(size_bytes(&store).unwrap(), MIB as u64);
    });
}

#[test]
fn unfinished_files_are_never_served_and_leave_nothing() {
    on_both(|store| {
        let bytes = noise(1, 2 * MIB);
        let writer = write(&store, &[("a", &bytes)]);
        assert!(!has_blob(&store, Hash::of(&bytes[..MIB])).unwrap() && list(&store).unwrap().is_empty());
        drop(writer);
        assert_eq!(store.list_files().unwrap(), []);
    });
}

#[test]
fn a_transfer_goes_on_from_the_chunks_that_are_here() {
    on_both(|store| {
        let (first, twice) = (noise(1, MIB), noise(2, MIB));
        let bytes = [&first[..], &twice, &noise(3, MIB), &twice, b"end"].concat();
        let manifest = Manifest::of(&bytes);
        let chunks = &manifest.chunks;
        put_manifest_bytes(&store, &first).unwrap();
        let partial = PartialFile::resume(&store, &manifest).unwrap();
        assert_eq!(partial.missing(), [chunks[1], chunks[2], chunks[4]]);
        partial.write(&store, chunks[4], b"end").unwrap();
        partial.write(&store, chunks[1], &twice).unwrap();
        assert!(map_checked(&store, &manifest).unwrap().is_none());

        let partial = PartialFile::resume(&store, &manifest).unwrap();
        assert_eq!(partial.missing(), [chunks[2]]);
        partial.write(&store, chunks[2], &noise(3, MIB)).unwrap();
        partial.finish(&store).unwrap();
        assert!(map_checked(&store, &manifest).unwrap().unwrap().bytes() == bytes);
    });
}

#[test]
fn chunks_that_do_not_add_up_to_their_manifest_are_not_stored() {
    on_both(|store| {
        let lying = Manifest { hash: Hash::of(b"other"), ..Manifest::of(b"bytes") };
        let partial = PartialFile::resume(&store, &lying).unwrap();
        partial.write(&store, lying.chunks[0], b"bytes").unwrap();
        assert!(matches!(partial.finish(&store), Err(StoreError::Manifest(ManifestError::WrongHash { .. }))));
        assert_eq!(store.list_files().unwrap(), []);
    });
}

#[test]
fn a_flipped_bit_is_found_by_every_reader_and_costs_one_chunk() {
    let readers: [fn(&SharedStore, &Manifest); 3] = [
        |store, file| assert!(map_checked(store, file).unwrap().is_none()),
        |store, _| assert!(fsck(store, &[]).unwrap().is_broken()),
        |store, file| {
            assert!(matches!(get_blob(store, file.chunks[1]), Err(StoreError::Corrupt { .. })));
            assert_eq!(mark_files_with(store, file.chunks[1]).unwrap(), std::slice::from_ref(file));
        },
    ];
    for reader in readers {
        on_both(|store| {
            let bytes = noise(1, 3 * MIB);
            let file = write(&store, &[("a", &bytes)]).finish_unlisted().unwrap().files.remove("a").unwrap();
            let (name, flipped) = (file.hash.to_string(), [bytes[MIB + 9] ^ 4]);
            store.change_file(FileOp::Write { name: &name, offset: MIB as u64 + 9, bytes: &flipped }).unwrap();
            assert_eq!(audit(std::slice::from_ref(&store), []).unwrap().corrupt.len(), 1);
            reader(&store, &file);
            assert!(!is_held(&store, &file).unwrap());
            assert_eq!(get_blob(&store, file.chunks[1]).unwrap(), None);
            assert!(get_blob(&store, file.chunks[2]).unwrap().is_some(), "its other chunks are still served");
            let partial = PartialFile::resume(&store, &file).unwrap();
            assert_eq!(partial.missing(), [file.chunks[1]]);
            partial.write(&store, file.chunks[1], &bytes[MIB..2 * MIB]).unwrap();
            partial.finish(&store).unwrap();
            assert!(map_checked(&store, &file).unwrap().unwrap().bytes() == bytes);
        });
    }
}

#[test]
fn a_file_that_cannot_fit_is_refused_with_both_numbers() {
    let dir = tempfile::tempdir().unwrap();
    let options = RocksOptions { quota_bytes: Some(101 << 20), ..RocksOptions::default() };
    let store: SharedStore = Arc::new(RocksStore::open(dir.path(), &options).unwrap());
    let refusal = FilesWriter::new(store.clone()).begin("a", 1 << 30).unwrap_err().to_string();
    assert!(refusal.starts_with("1024 MiB are to be stored") && refusal.contains("has room for 100 MiB"), "{refusal}");
    assert_eq!(store.list_files().unwrap(), []);
}
