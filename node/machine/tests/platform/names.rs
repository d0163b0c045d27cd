use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use starling_machine::Os;
use starling_machine::names::{check_name, check_paths};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

#[test]
fn each_system_refuses_what_is_unsafe_on_it() {
    let accepted =
        |paths: &[&str]| [Os::Linux, Os::MacOs, Os::Windows].map(|os| check_paths(os, paths.to_vec()).is_ok());
    for path in ["", ".", "..", "/a", "a/../b", "a//b", "a\0"] {
        assert_eq!(accepted(&[path]), [false; 3], "{path}");
    }
    for path in ["C:x", "a:stream", r"..\a", "nul", "src/Aux.py", "CON .tar.gz", "com1", "LPT²", "a.", "a /b", "a?"] {
        assert_eq!(accepted(&[path]), [true, true, false], "{path}");
    }
    assert_eq!(accepted(&["lib/É.py", "LIB/é.py"]), [true, false, false]);
    assert_eq!(accepted(&["model-00001-of-00002.safetensors", "a b/été.py", "console.js", "com10", ".a"]), [true; 3]);
    assert!(check_name("a/b").is_err());
}

fn paths() -> impl Strategy<Value = Vec<String>> {
    let plain = prop::sample::select(&["a", "A", "é", "É", "1", ".py"][..]);
    let special =
        prop::sample::select(&["/", "\\", ".", "..", " ", ":", "C:", "nul", "COM", "*", "\"", "\n", "\0"][..]);
    let path = prop::collection::vec(prop_oneof![2 => plain, 1 => special], 1..4).prop_map(|parts| parts.concat());
    prop::collection::vec(path, 1..4)
}

/// The content of each file below `directory`, which must be the file's own path.
fn contents(directory: &Path) -> BTreeSet<String> {
    let read = |path: std::path::PathBuf| match path.is_dir() {
        true => contents(&path),
        false => {
            let text = fs::read_to_string(&path).unwrap();
            assert_eq!(path.file_name().unwrap(), text.rsplit('/').next().unwrap());
            BTreeSet::from([text])
        }
    };
    fs::read_dir(directory).unwrap().flat_map(|entry| read(entry.unwrap().path())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    /// The file system is the reference.
    #[test]
    fn accepted_paths_become_exactly_these_files(paths in paths()) {
        let is_accepted = |os| check_paths(os, paths.iter().map(String::as_str)).is_ok();
        prop_assert!(!is_accepted(Os::Windows) || is_accepted(Os::MacOs) && is_accepted(Os::Linux));
        // A file that is also a directory is an ordinary error of the write.
        let is_directory = |path: &String| paths.iter().any(|other| other.to_uppercase().starts_with(&(path.to_uppercase() + "/")));
        if is_accepted(Os::CURRENT) && !paths.iter().any(is_directory) {
            let outer = tempfile::tempdir().unwrap();
            let root = outer.path().join("root");
            for path in &paths {
                let file = root.join(path);
                prop_assert!(file.starts_with(&root));
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, path).unwrap();
            }
            prop_assert_eq!(contents(&root), BTreeSet::from_iter(paths));
        }
    }
}
