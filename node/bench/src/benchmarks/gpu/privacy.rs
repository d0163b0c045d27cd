//! Errors and warnings as they may be published.

use std::net::{IpAddr, SocketAddr};

/// `text` without directories, addresses, and the names of this user and this machine.
pub(super) fn anonymous(text: &str) -> String {
    let home = std::env::home_dir().and_then(|home| Some(home.file_name()?.to_string_lossy().into_owned()));
    let names: Vec<_> =
        [home, std::env::var("USER").ok(), sysinfo::System::host_name()].into_iter().flatten().collect();
    without(text, &names)
}

fn without(text: &str, names: &[String]) -> String {
    // The names of directories may have spaces, as that of a Windows user under WSL2 does.
    let pieces: Vec<_> = text.split('/').collect();
    let is_directory = |at: usize, piece: &str| {
        (1..pieces.len() - 1).contains(&at) && !piece.ends_with(' ') && !piece.contains(['"', ':', '=', '\n'])
    };
    let joined = |(at, piece): (usize, &&str)| piece.replace(' ', if is_directory(at, piece) { "_" } else { " " });
    let text = pieces.iter().enumerate().map(joined).collect::<Vec<_>>().join("/");
    let is_boundary = |c: char| c.is_whitespace() || "\"'`()<>,;=".contains(c);
    let replace = |piece: &str| {
        let word = piece.trim_end_matches(is_boundary).trim_end_matches(['.', ':']);
        let is_address =
            word.parse::<IpAddr>().is_ok() || word.parse::<SocketAddr>().is_ok() || word.starts_with("/ip");
        let own = match word.rsplit_once('/') {
            _ if is_address || word.starts_with("GPU-") || word.starts_with("/dns") => "…".into(),
            // Where in a library an error arose is worth knowing.
            Some((_, last)) => word.split_once("site-packages/").map_or(format!("…/{last}"), |(_, rest)| rest.into()),
            None => word.to_owned(),
        };
        let is_personal = own.split(['/', '@', ':']).any(|part| names.iter().any(|name| name == part));
        format!("{}{}", if is_personal { "…" } else { &own }, &piece[word.len()..])
    };
    text.split_inclusive(is_boundary).map(replace).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_addresses_and_names_are_left_out() {
        let text = "File \"/home/ann/env/lib/site-packages/vllm/core.py\", line 3: no /home/ann/m/config.json in /home/ann. \
                    ann@desk (GPU-8932f937) at 192.168.1.4:80, [2001:db8::1]:4 or addr=/ip4/8.8.4.4/tcp/1 is planning";
        let expected = "File \"vllm/core.py\", line 3: no …/config.json in …. … (…) at …, … or addr=… is planning";
        assert_eq!(without(text, &["ann".into(), "desk".into()]), expected);
        assert_eq!(without("no /mnt/c/Users/Ann B. Lee/m/config.json in it", &[]), "no …/config.json in it");
    }
}
