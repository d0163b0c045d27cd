//! What the CPU must have, told in words instead of by "illegal instruction".
#![cfg(all(target_arch = "x86_64", any(target_os = "linux", windows)))]

/// Runs before the constructors of C++, in which RocksDB uses the instructions that `.cargo/config.toml` compiles it for.
#[used]
#[cfg_attr(unix, unsafe(link_section = ".init_array.00001"))]
#[cfg_attr(windows, unsafe(link_section = ".CRT$XCB"))]
static BEFORE_ROCKSDB: extern "C" fn() = check;

extern "C" fn check() {
    let is_for_these = option_env!("CXXFLAGS_x86_64_unknown_linux_gnu").is_some();
    if !is_for_these || is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq") {
        return;
    }
    eprintln!(
        "starling: this program needs a CPU with SSE4.2 and PCLMULQDQ, as made since 2010; for an older one compile it \
         as docs/getting-started/installing.md describes"
    );
    crate::this_process::exit_now(1);
}
