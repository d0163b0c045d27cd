use starling_machine::files::{self, Mapping};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;

fn map(path: &Path) -> Mapping {
    // SAFETY: the tests change no mapped file.
    unsafe { Mapping::new(&File::open(path).unwrap()) }.unwrap()
}

#[test]
fn a_mapped_file_is_replaced_deleted_and_fetched_again_and_leaves_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (new, path) = (directory.path().join("new"), directory.path().join("poids é"));
    let publish = |byte| {
        fs::write(&new, [byte; 5000]).unwrap();
        files::publish(&new, &path).unwrap();
        map(&path)
    };
    let (first, second) = (publish(1), publish(2));
    files::unlink(&path).unwrap();
    assert_eq!(files::unlink(&path).unwrap_err().kind(), ErrorKind::NotFound);
    let third = publish(3);
    files::publish(&path, &path).unwrap();
    first.release_pages();
    assert_eq!([first, second, third].map(|mapping| mapping[4999]), [1, 2, 3]);
    assert_eq!(fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>(), [path]);
}

#[test]
fn a_private_file_replaces_none_and_is_read_at_any_offset() {
    let directory = tempfile::tempdir().unwrap();
    files::create_private_directory(&directory.path().join("a/b")).unwrap();
    let (path, mut part) = (directory.path().join("a/b/key"), [0; 3]);
    files::create_private(&path).unwrap().write_all(b"secret").unwrap();
    assert!(!files::is_open_to_others(&path));
    assert_eq!(files::create_private(&path).unwrap_err().kind(), ErrorKind::AlreadyExists);
    let file = File::open(&path).unwrap();
    files::read_exact_at(&file, &mut part, 2).unwrap();
    assert_eq!(&part, b"cre");
    assert_eq!(files::read_exact_at(&file, &mut part, 4).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert!(files::available_space(&directory).unwrap() > 0);
}

#[test]
#[cfg(windows)]
fn a_file_that_another_program_holds_open_is_retried_and_then_named() {
    use std::os::windows::fs::OpenOptionsExt;
    let directory = tempfile::tempdir().unwrap();
    let (new, path) = (directory.path().join("new"), directory.path().join("mesh.json"));
    fs::write(&new, "new").unwrap();
    let held = File::options().write(true).create_new(true).share_mode(0).open(&path).unwrap();
    for error in [files::rename(&new, &path), files::unlink(&path)].map(|result| result.unwrap_err().to_string()) {
        assert!(error.starts_with(&format!("{} is open in another program", path.display())), "{error}");
    }
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        drop(held);
    });
    files::rename(&new, &path).unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "new");
}
