//! An HTTPS tunnel (nginx) in front of the owner, and a proxy (tinyproxy) as a newcomer's only way out.

use super::{JOIN_LIMIT, ms, newcomer_trains, says, three_more_steps, ticket_of, train};
use anyhow::{Context, ensure};
use starling_bootstrap::ticket::Ticket;
use starling_tests::{Network, Role, Router, Shape, Space, TestMesh, starling_binary, until};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

const NAME: &str = "tunnel.example";
const PASSWORD: &str = "not-for-logs";
const PROXY: &str = "1.2.3.2:3128";

/// A server program that ends with the test.
struct Service(Child);

impl Drop for Service {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

async fn serve(space: &Space, program: &str, arguments: &[&str], config: &Path, port: u16) -> anyhow::Result<Service> {
    // The proxy resolves the tunnel's name, too.
    let words = with_hosts(config.parent().context("a directory")?, program.into());
    let mut command = space.command(&words[0]);
    command.args(&words[1..]).args(arguments).arg("-c").arg(config).stdout(Stdio::null());
    let service = Service(command.spawn()?);
    until(&format!("{program} listens; Debian has it as nginx-light or tinyproxy-bin"), JOIN_LIMIT, async || {
        let connected = space.within(|| TcpStream::connect((space.address(), port))).map_err(|e| e.to_string())?;
        connected.map(drop).map_err(|e| e.to_string())
    })
    .await?;
    Ok(service)
}

/// The words that start `program` with the `hosts` file of `directory`.
fn with_hosts(directory: &Path, program: PathBuf) -> Vec<PathBuf> {
    let words = ["unshare", "--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""].map(PathBuf::from);
    [&words[..], &[directory.join("hosts"), program]].concat()
}

/// The owner is behind nginx, the further nodes are in homes, and the proxy has a public machine of its own.
struct Tunnel {
    mesh: TestMesh,
    /// tinyproxy and nginx.
    services: Vec<Service>,
}

impl Tunnel {
    async fn open(name: &str, homes: u8) -> anyhow::Result<Self> {
        let network = Network::of_homes(2, &vec![Router::KeepsPorts; homes.into()])?.unlisted(0);
        let places = usize::from(homes) + 2;
        (0..places).try_for_each(|i| network.shape(i, Shape { delay: ms(50), ..Shape::default() }))?;
        let mesh = TestMesh::new(name)?;
        let root = mesh.root().to_owned();
        let issued = rcgen::generate_simple_self_signed([NAME.to_owned()])?;
        std::fs::write(root.join("cert.pem"), issued.cert.pem())?;
        std::fs::write(root.join("key.pem"), issued.key_pair.serialize_pem())?;
        std::fs::write(root.join("hosts"), format!("127.0.0.1 localhost\n1.2.3.1 {NAME} other.example\n"))?;
        // As at a hosting provider, the server is chosen by its name, adds headers, and ends idle connections.
        let nginx = format!(
            "daemon off; master_process off; pid {root}/nginx.pid; error_log {root}/nginx.log; events {{}}
             http {{
             access_log off; ssl_certificate {root}/cert.pem; ssl_certificate_key {root}/key.pem;
             server {{ listen 443 ssl default_server; return 421; }}
             server {{
               listen 443 ssl; server_name {NAME};
               location /page {{ return 200 '<html>Please log in</html>'; }}
               location /stopped {{ proxy_pass http://127.0.0.1:9; }}
               location / {{
                 proxy_pass http://127.0.0.1:4002; proxy_http_version 1.1;
                 proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
                 proxy_set_header Origin https://{NAME}; proxy_set_header X-Forwarded-For $remote_addr;
                 proxy_read_timeout 12s;
             }} }} }}",
            root = root.display()
        );
        std::fs::write(root.join("nginx.conf"), nginx)?;
        let tinyproxy = format!("Port 3128\nTimeout 600\nMaxClients 50\nConnectPort 443\nBasicAuth ann {PASSWORD}\n");
        std::fs::write(root.join("tinyproxy.conf"), tinyproxy)?;
        let services = vec![
            serve(network.space(1), "tinyproxy", &["-d"], &root.join("tinyproxy.conf"), 3128).await?,
            serve(network.space(0), "nginx", &[], &root.join("nginx.conf"), 443).await?,
        ];
        let order: Vec<usize> = [0].into_iter().chain(2..places).chain([1]).collect();
        let mesh = mesh.within(network.in_order(&order)).with_program(&with_hosts(&root, starling_binary()?));
        Ok(Self { mesh: mesh.with_variable("no_proxy", ""), services })
    }

    async fn with_owner(mut self, arguments: &[&str]) -> anyhow::Result<Self> {
        self.mesh = self.mesh.with_arguments(arguments);
        self.mesh.add("owner", Role::Server).await?;
        train(&self.mesh, 0, "").await?;
        let certificate = self.mesh.root().join("cert.pem").display().to_string();
        self.mesh = self.mesh.with_arguments(&[]).with_variable("SSL_CERT_FILE", &certificate);
        Ok(self)
    }

    async fn with_tunnelled_owner(self) -> anyhow::Result<Self> {
        self.with_owner(&["--listen", "/ip4/127.0.0.1/tcp/4002/ws", "--external", &format!("https://{NAME}")]).await
    }

    /// Lets the next node out only through the proxy.
    fn behind_proxy(mut self, password: &str) -> anyhow::Result<Self> {
        self.mesh.network()?.block(self.mesh.nodes().len(), "ip daddr != 1.2.3.2")?;
        self.mesh = self.mesh.with_variable("HTTPS_PROXY", &format!("http://ann:{password}@{PROXY}"));
        Ok(self)
    }

    async fn end(self) -> anyhow::Result<()> {
        for node in self.mesh.nodes() {
            let (log, records) = (std::fs::read_to_string(node.log())?, node.admin("/nodes").await?.to_string());
            let ticket = format!("{:?}", Ticket::parse(&ticket_of(&self.mesh, 0, &[]).await?)?);
            let status = node.admin("/status").await?.to_string();
            ensure!(![log, records, ticket, status].concat().contains(PASSWORD), "{} shows the password", node.name());
        }
        self.mesh.passed();
        Ok(())
    }
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_tunnel_serves_two_homes_and_survives_a_restart() -> anyhow::Result<()> {
    let mut tunnel = Tunnel::open("tunnel", 2).await?.with_tunnelled_owner().await?;
    let ticket = ticket_of(&tunnel.mesh, 0, &[]).await?;
    let mesh = &mut tunnel.mesh;
    let client = newcomer_trains(mesh, ticket).await?;
    let friend = mesh.add("friend", Role::Server).await?;
    mesh.meet().await?;
    mesh.caught_up(friend, mesh.version().await, 3 * JOIN_LIMIT).await?;
    says(mesh, client, &["node", "list"], &["/tls/ws"]).await?;
    mesh.stop(0).await?;
    mesh.start(0).await?;
    mesh.meet().await?;
    three_more_steps(mesh).await?;
    mesh[client].cli_json(&["node", "pause"]).await?;
    tokio::time::sleep(ms(20_000)).await;
    let log = std::fs::read_to_string(mesh.root().join("nginx.log"))?;
    ensure!(!log.contains("timed out"), "the tunnel has ended an idle connection: {log}");
    tunnel.end().await
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_proxy_leads_to_a_tunnel() -> anyhow::Result<()> {
    let mut tunnel = Tunnel::open("proxy-tunnel", 1).await?.with_tunnelled_owner().await?.behind_proxy(PASSWORD)?;
    let ticket = ticket_of(&tunnel.mesh, 0, &[]).await?;
    newcomer_trains(&mut tunnel.mesh, ticket).await?;
    tunnel.end().await
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn a_proxy_leads_to_a_plain_port_and_a_dead_one_hinders_nobody() -> anyhow::Result<()> {
    let mut tunnel = Tunnel::open("proxy", 2).await?;
    // The owner takes nginx's port.
    tunnel.services.pop();
    let mut tunnel = tunnel.with_owner(&["--listen", "/ip4/1.2.3.1/tcp/443"]).await?.behind_proxy(PASSWORD)?;
    let ticket = ticket_of(&tunnel.mesh, 0, &[]).await?;
    newcomer_trains(&mut tunnel.mesh, ticket).await?;
    tunnel.mesh = tunnel.mesh.with_variable("HTTPS_PROXY", "http://1.2.3.2:9");
    tunnel.mesh.add("direct", Role::Witness).await?;
    tunnel.mesh.meet().await?;
    tunnel.end().await
}

#[tokio::test]
#[ignore = "`make acceptance` runs it"]
async fn each_failure_names_its_hop_and_its_cause() -> anyhow::Result<()> {
    let mut tunnel = Tunnel::open("hops", 5).await?.with_tunnelled_owner().await?;
    let ticket = Ticket::parse(&ticket_of(&tunnel.mesh, 0, &[]).await?)?;
    let through = |path: &str| format!("/dns/{NAME}/tcp/443/tls/x-parity-ws/%2F{path}");
    for (address, password, words) in [
        ("/dns/other.example/tcp/443/tls/ws".into(), None, ["the certificate of the tunnel other.example:443", NAME]),
        (through("page"), None, ["the tunnel tunnel.example:443", "answered with a web page: 200 OK"]),
        (through("stopped"), None, ["the tunnel tunnel.example:443", "does not reach the node behind it: 502"]),
        ("/ip4/1.2.3.1/tcp/4001".into(), Some(PASSWORD), ["the proxy 1.2.3.2:3128", "to 1.2.3.1:4001: 403 Forbidden"]),
        (through(""), Some("not-for-logs-either"), ["the proxy 1.2.3.2:3128", "refused the user and password"]),
    ] {
        if let Some(password) = password {
            tunnel = tunnel.behind_proxy(password)?;
        }
        let ticket = Ticket { nodes: vec![(ticket.nodes[0].0, vec![address])], ..ticket.clone() }.encode()?;
        let name = format!("newcomer-{}", tunnel.mesh.nodes().len());
        let i = tunnel.mesh.add_with_ticket(&name, Role::Witness, Some(ticket)).await?;
        for command in ["status", "doctor"] {
            let message = says(&tunnel.mesh, i, &[command], &words).await?;
            ensure!(!message.contains(PASSWORD), "{message}");
        }
    }
    tunnel.end().await
}
