//! `starling dashboard`.

use clap::Args;
use serde_json::json;
use starling_api::client::AdminClient;
use starling_api::print;
use starling_api::routes;
use starling_api::terminal::Terminal;
use starling_api::types::dashboard::{LinkRequest, LinkResponse};
use starling_api::units::show_time;
use starling_protocol::words::count;

/// `dashboard`.
#[derive(Debug, Args)]
pub struct DashboardArgs {
    /// Print a read-only link to share. It expires after a day, and hides episode texts and addresses.
    #[arg(long)]
    pub read_only: bool,
    /// With --read-only: also show episode texts and addresses.
    #[arg(long, requires = "read_only")]
    pub with_texts: bool,
    /// Revoke all links issued so far, and close their dashboard sessions.
    #[arg(long, conflicts_with_all = ["read_only", "with_texts"])]
    pub revoke: bool,
}

/// `dashboard`.
///
/// # Errors
/// When no node runs.
pub async fn dashboard(client: &AdminClient, args: &DashboardArgs, json: bool) -> anyhow::Result<()> {
    let DashboardArgs { read_only, with_texts, revoke } = *args;
    let (link, ends) = match client.call(routes::DASHBOARD, &LinkRequest { read_only, with_texts, revoke }).await? {
        LinkResponse::Link { link, ends } => (link, ends),
        LinkResponse::Revoked { links, pages } => {
            let message = || format!("ended {}, closed {}", count(links, "link"), count(pages, "page"));
            return print(json, &json!({ "links": links, "pages": pages }), message);
        }
    };
    print(json, &json!({ "link": link, "ends": ends, "read_only": read_only }), || link.clone())?;
    if json {
        return Ok(());
    }
    let until = show_time(ends);
    if read_only {
        eprintln!("read-only link, valid until {until}; `starling dashboard --revoke` revokes it earlier");
    } else {
        eprintln!("single-use link, valid until {until}");
    }
    if std::env::var_os("SSH_CONNECTION").is_some() {
        let port = link.split('/').nth(2).and_then(|host| host.rsplit_once(':')).map_or("10086", |(_, port)| port);
        eprintln!("for a browser on your own machine, first: ssh -L {port}:127.0.0.1:{port} THIS-MACHINE");
    } else if !read_only && Terminal::of_stdout().width.is_some() {
        starling_machine::programs::open_in_browser(&link);
    }
    Ok(())
}
