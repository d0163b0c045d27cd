//! The terminal's width, and its escape sequences.

pub use terminal_size::{Width, terminal_size_of as size_of};

/// Makes a Windows console interpret colours and cursor movements, which other terminals always do.
pub fn enable_escape_sequences() {
    #[cfg(windows)]
    {
        use windows_sys::Win32::System::Console::*;
        for stream in [STD_OUTPUT_HANDLE, STD_ERROR_HANDLE] {
            let mut mode = 0;
            // SAFETY: only `mode` is written, and a handle that is no console is refused.
            unsafe {
                if GetConsoleMode(GetStdHandle(stream), &raw mut mode) != 0 {
                    SetConsoleMode(GetStdHandle(stream), mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING);
                }
            }
        }
    }
}
