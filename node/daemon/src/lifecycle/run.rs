//! A running node: store, identity, mesh, core, gateway, agents, HTTP; started in this order, ended in reverse.

use crate::config::device::{self, Engines, Opened};
use crate::config::listening;
use crate::config::settings::RunSettings;
use crate::guest::credit::Credit;
use crate::guest::pauses::Pauses;
use crate::guest::traffic::TrafficMeter;
use crate::guest::watch::MachineWatch;
use crate::lifecycle::joining::{Joining, tell_standing};
use crate::lifecycle::peers::{drop_the_gone, remember_peers};
use crate::lifecycle::shutdown::Parts;
use crate::lifecycle::{allocator, open_files, systemd};
use crate::metrics::{self, CountedStore, CountedTransport, Metrics};
use crate::node::Node;
use crate::notify::Notifier;
use crate::serving::agentjet::NodeTraining;
use crate::serving::backend::NodeBackend;
use crate::serving::bundles::Bundles;
use crate::serving::host::GatewayHost;
use crate::serving::hub_mirror::HubMirror;
use crate::serving::judge;
use crate::serving::model_choice::ModelChoice;
use crate::serving::model_import::{ImportError, NewModel};
use crate::serving::model_loading::{Arrivals, Stage};
use crate::serving::recorder::{self, NodeRecorder};
use crate::serving::scripts;
use crate::serving::source::StoredSource;
use crate::{admin, dashboard, http, progress, reach, waits};
use anyhow::{Context, anyhow};
use futures::future::OptionFuture;
use libp2p::Multiaddr;
use starling_agents::{ModelApi, Network, RunError, Runner};
use starling_api::data_dir::{DataDir, Running};
use starling_api::types::jobs::{Quantization, SourcePart};
use starling_api::types::nodes::describe_device;
use starling_api::{BadInput, wall_clock};
use starling_bootstrap::identity::{Ed25519Verifier, Identity};
use starling_bootstrap::ticket::{Ticket, parse_address};
use starling_compute::Compute;
use starling_core::access::authorization::Invitation;
use starling_core::client::{Client, ClientConfig};
use starling_core::consensus::{GroupConfig, UPGRADE_ROWS, upgrade};
use starling_core::feedback::Feedback;
use starling_core::membership::MembershipConfig;
use starling_core::{CoreConfig, Dispatch, NodeCore, watch};
use starling_gateway::{Gateway, GatewayConfig, agentjet};
use starling_machine::remedy;
use starling_machine::shutdown::{Signals, stdin_closed};
use starling_mesh::{Mesh, MeshConfig, Proxies};
use starling_protocol::record::{NodeRecord, Pause, Role};
use starling_protocol::words::and_time_left;
use starling_protocol::{ModelName, NodeId};
use starling_storage::{RocksOptions, RocksStore, SharedStore};
use starling_transport::Transport;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Niceness of compute threads: heartbeats and HTTP come first.
pub(crate) const COMPUTE_NICE: i32 = 10;
/// How often idle episodes are searched for.
const REAP_BEAT: Duration = Duration::from_secs(5);

/// How often the log says how far an upgrade of the store is.
const UPGRADE_TOLD_EVERY: Duration = Duration::from_secs(5);
/// How often the directory of models is checked for a new one.
const DIRECTORY_BEAT: Duration = Duration::from_millis(20);

/// Runs a node until SIGINT or SIGTERM. `doctor` answers `GET /doctor`.
///
/// # Errors
/// When it cannot start, with the address, file or setting at fault; or when its store has to be opened again, which
/// takes a new process.
pub async fn run(
    data: DataDir,
    settings: RunSettings,
    ticket: Option<Ticket>,
    doctor: admin::Doctor,
) -> anyhow::Result<()> {
    let (mut signals, stops_with_stdin) = (Signals::new()?, settings.stop_on_stdin_eof);
    let stops_with_scripts = settings.stop_with_scripts;
    if stops_with_scripts {
        scripts::mark_node(data.path()).await?;
    }
    let mut asked_to_stop = Box::pin(async {
        tokio::select! {
            () = signals.next() => {}
            () = stdin_closed(), if stops_with_stdin => {}
            () = scripts::all_ended(data.path().to_owned()), if stops_with_scripts => {}
        }
    });
    let _in_use = data.mark_in_use();
    let (to_bring, quantize) = (settings.bring.clone(), settings.quantize);
    let started = tokio::select! {
        biased;
        started = Box::pin(start(&data, settings, ticket, doctor)) => started,
        () = &mut asked_to_stop => return Ok(()),
    };
    let (parts, arrivals) = started?;
    let bringing = async {
        bring(&parts.core, &to_bring, quantize, &arrivals).await?;
        std::future::pending().await
    };
    let outcome = tokio::select! {
        () = &mut asked_to_stop => Ok(()),
        cause = parts.core.store_lost() => {
            Err(anyhow!("the store takes no more writes until the node is started again: {cause}"))
        }
        failed = bringing => failed,
    };
    tracing::info!("ending");
    drop(asked_to_stop);
    tokio::select! {
        () = parts.hand_over() => {}
        () = signals.next() => tracing::info!("a second signal ends the wait for other servers"),
    }
    parts.end().await;
    data.clear_running();
    outcome
}

/// Starts a node. The models of `--model` are created afterwards.
async fn start(
    data: &DataDir,
    settings: RunSettings,
    ticket: Option<Ticket>,
    doctor: admin::Doctor,
) -> anyhow::Result<(Parts, Arrivals)> {
    let shutdown = CancellationToken::new();
    open_files::warn_if_few(&settings);
    let identity = Identity::load_or_create(data.path())?;
    let joining = Joining::new(data, identity.node_id(), ticket)?;
    let planned = joining.planned()?;
    let options = RocksOptions {
        quota_bytes: settings.store_quota_bytes,
        leaves_a_tenth: planned.is_of_volunteer(identity.node_id()),
        ..RocksOptions::within(settings.store_memory_bytes)
    };
    let folder = data.store();
    let store = tokio::task::spawn_blocking(move || RocksStore::open(folder, &options)).await?;
    let traffic = Arc::new(TrafficMeter::load(data, settings.guest.traffic_limit_bytes, wall_clock()));
    let metrics = Arc::new(Metrics::new(traffic.clone()));
    let store = store.context("cannot open the store")?;
    let store: SharedStore = Arc::new(CountedStore::new(store, metrics.writes.clone()));
    let former = store.clone();
    let upgraded =
        tokio::task::spawn_blocking(move || upgrade(&former, &Ed25519Verifier, UPGRADE_ROWS, tell_of_upgrade()))
            .await?;
    match upgraded.context("cannot upgrade the store")? {
        0 => {}
        rewritten => tracing::info!(rewritten, "the store was upgraded: former releases do not open it any more"),
    }
    // Only this process has the store open, so no running agent uses this folder.
    starling_agents::remove_leftovers(&data.path().join("scratch"));
    let (wanted, engine_directory) = (settings.clone(), data.engine());
    let Engines { opened: device, compute, gpu_sensors, summary, torch } =
        tokio::task::spawn_blocking(move || device::start(&wanted, &engine_directory)).await??;
    tracing::info!("computes on {}", describe_device(&device.probe.record));
    let token = data.admin_token()?;

    let mut config = MeshConfig::new(identity.clone(), planned.network);
    config.mdns = settings.mdns;
    config.relay = settings.relay;
    config.ask_router = settings.port_mapping;
    config.upload = settings.upload;
    config.proxies = Proxies::of_this_machine();
    // A witness exists to be dialled, whereas a server may be a desktop that happens to have a public address.
    config.is_public = !settings.listen.is_empty() || settings.roles == [Role::Witness];
    config.bootstrap = bootstrap_list(&planned.nodes)?;
    for address in data.dialled()? {
        let (member, address) = admin::connect::member_at(&address)?;
        config.bootstrap.push((member, vec![address]));
    }
    if let Some(listen) = listening::beyond_loopback(&config.bootstrap) {
        config.listen = listen;
    }
    let mesh = listening::start(data, &settings.listen, &settings.external, config).await?;
    let first_ticket = joining.first_ticket().filter(|_| settings.roles.contains(&Role::Server));
    let mesh_file = joining.finish(data, &mesh).await?;
    crate::config::roles::remember(&settings.roles, data)?;
    settings.retention.remember(data)?;
    if let Some(ticket) = first_ticket {
        super::joining::log_preview(&mesh, &ticket, &settings, &*compute).await;
    }

    let signer: Arc<Identity> = Arc::new(identity);
    let verifier = Arc::new(Ed25519Verifier);

    let invitation = super::joining::invitation(&mesh_file);
    let config = core_config(&settings, data, &mesh, invitation, (device, compute), &traffic);
    let transport = Arc::new(CountedTransport::new(mesh.clone(), metrics.traffic.clone()));
    let core = NodeCore::start(config, transport, store, signer, verifier, shutdown.clone())
        .await
        .context("cannot start the node")?;
    let feedback = Feedback::start(core.clone(), recorder::config(&settings, data), shutdown.clone()).await;
    let feedback = feedback.context("cannot start the node")?;
    let pauses = Pauses::new(core.clone(), data.clone(), settings.hours.clone(), traffic)?;
    let watched = pauses.clone();
    let guest = settings.guest.clone();
    let machine = tokio::task::spawn_blocking(move || MachineWatch::new(watched, guest, gpu_sensors)).await?;
    let invited = core.invited().clone();
    mesh.set_invited(Arc::new(move |node| invited.has(node)));
    let logic = (Dispatch(core.clone()), core.node());
    mesh.serve(Arc::new(CountedTransport::new(logic, metrics.traffic.clone())));

    let listen = settings.http.listen;
    let listener = TcpListener::bind(listen)
        .await
        .map_err(|e| anyhow!("--http {listen}: cannot listen: {e}{}", remedy::for_port(&e)))?;
    // Programs of this machine need no certificate, and no certificate is made out to loopback.
    let tls = settings.http.tls.clone();
    let local = if tls.is_some() { Some(TcpListener::bind("127.0.0.1:0").await?) } else { None };
    let address = local.as_ref().unwrap_or(&listener).local_addr()?;
    let judges_key = judge::key();
    let config = ClientConfig {
        agents_from: settings.agents_from.clone(),
        trusts_strangers: settings.trusts_strangers,
        time_limit: settings.agent.as_ref().map(|runner| runner.time_limit).unwrap_or_default(),
        ..ClientConfig::default()
    };
    let arrivals = Arrivals::new(&settings.bring);
    let backend = NodeBackend::new(Client::new(core.clone(), config), settings.services.clone(), arrivals.clone());
    let gateway = Gateway::new(
        backend.clone(),
        GatewayConfig {
            base_url: format!("http://{address}/v1"),
            open_inference: settings.http.token.is_none(),
            http_token: settings.http.token.clone(),
            admin_token: Some(token),
            metrics_keys: settings.http.metrics_keys.clone(),
            episode_limits: settings.http.episode_limits,
            keys: [settings.http.keys.clone(), vec![judges_key.clone()]].concat(),
            ..GatewayConfig::default()
        },
    );
    let (invited, this_node) = (core.invited().clone(), core.node());
    gateway.set_level(move || invited.level(this_node));
    gateway.recorded_by(Arc::new(NodeRecorder(feedback.clone())));
    let at = judge::Address { base_url: format!("http://{address}/v1"), api_key: judges_key.key };
    settings.judges.start(&gateway, &backend, &core, &at, &shutdown)?;
    let mut agent = settings.agent.clone();
    let mut for_agents = None;
    if let Some(sandbox) = agent.as_mut().and_then(|agent| agent.sandbox.as_mut())
        && sandbox.network == Network::Model
    {
        // Sandboxed agents get a port with the model's routes alone: the node's own port has routes that begin and end
        // jobs, and asks its own user for no key.
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        sandbox.model = Some(ModelApi { named: address, answers: listener.local_addr()? });
        let routes = metrics.count_requests(gateway.model_router().merge(http::protect(&gateway, axum::Router::new())));
        for_agents = Some(http::serve(listener, None, http::guard_sandbox(routes, &settings.http), shutdown.clone()));
    }
    let deployed = agent.clone().filter(|agent| agent.deployed);
    let bundles = deployed.map(|agent| Bundles::new(core.clone(), data.path().join("agents"), agent)).transpose();
    let bundles = bundles.context("cannot make the directory for deployed agents")?.map(Arc::new);
    let runner = agent.map(Runner::new).transpose()?;
    let node = Node {
        feedback,
        data: data.clone(),
        secrets: Arc::new(settings.secrets.clone()),
        engine: Arc::new(summary),
        torch,
        job_progress: Arc::default(),
        advantages: Arc::default(),
        submissions: Arc::default(),
        tokenizing: Arc::default(),
        core: core.clone(),
        mesh: mesh.clone(),
        gateway: gateway.clone(),
        backend: backend.clone(),
        runner: runner.clone(),
        bundles: bundles.clone(),
        model_choice: Arc::new(ModelChoice::new(settings.models.clone())),
        pauses,
        credit: Arc::new(Credit::load(data)),
        network: mesh_file.network,
        arrivals: arrivals.clone(),
        waits: Arc::default(),
        progress: Arc::default(),
        notifier: Arc::new(Notifier::start(&settings.notify)),
        metrics: metrics.clone(),
    };
    let training = Arc::new(NodeTraining::new(node.clone(), data.clone()));
    let routes = gateway.router().merge(agentjet::router(&gateway, training));
    let own = metrics::router(node.clone()).merge(admin::router(node.clone(), doctor)).merge(dashboard::router(
        node.clone(),
        data,
        &settings.http.cors,
    ));
    let routes = metrics.count_requests(routes.merge(http::protect(&gateway, own)));
    let app = http::guard(routes, &settings.http);
    let running = Running {
        pid: std::process::id(),
        node: core.node(),
        http: format!("http://{address}"),
        addresses: mesh.addresses(),
    };
    data.write_running(&running)?;
    tracing::info!(node = %core.node(), http = %running.http, addresses = ?running.addresses, roles = ?settings.roles, "the node runs");

    if let Some(tls) = tls.clone() {
        tracing::info!(address = %listener.local_addr()?, "HTTP with TLS");
        let stop = shutdown.clone();
        tokio::spawn(async move { stop.run_until_cancelled(tls.keep_fresh()).await });
    }
    let served = {
        let local = local.map(|local| http::serve(local, None, app.clone(), shutdown.clone()));
        let outside = http::serve(listener, tls, app, shutdown.clone());
        tokio::spawn(async move {
            tokio::join!(outside, OptionFuture::from(local), OptionFuture::from(for_agents));
        })
    };
    systemd::ready();
    tokio::spawn(allocator::trim_now_and_then(shutdown.clone()));
    let machine = tokio::spawn(machine.run(node.clone(), shutdown.clone()));
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(node.credit.clone().follow(core.clone())));
    let scripts = scripts::watch(node.gateway.clone(), data.path().to_owned());
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(scripts));
    tokio::spawn(keep_episodes(node.clone(), shutdown.clone()));
    tokio::spawn(drop_the_gone(core.membership().events(), node.clone(), shutdown.clone()));
    tokio::spawn(metrics::follow_steps(node.clone(), shutdown.clone()));
    tokio::spawn(waits::watch(node.clone(), shutdown.clone()));
    let last_look = shutdown.child_token();
    let watch = progress::watch(node.clone(), data.clone(), settings.notify.stall_after, last_look.clone());
    let notifications = Some((last_look, tokio::spawn(watch))).filter(|_| node.notifier.has_targets());
    tokio::spawn(tell_standing(node.clone(), shutdown.clone()));
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(reach::log_if_stranded(node.clone())));
    tokio::spawn(remember_peers(data.clone(), mesh_file, node.clone(), shutdown.clone()));
    let agents = runner.map(|runner| {
        let host = Arc::new(GatewayHost {
            gateway: gateway.clone(),
            backend: backend.clone(),
            models: node.model_choice.clone(),
            agent: settings.agent_name.clone(),
            bundles,
            is_sandboxed: settings.agent.as_ref().is_some_and(|agent| agent.sandbox.is_some()),
        });
        tokio::spawn(run_agents(runner, host, core.pauses(), shutdown.clone()))
    });
    Ok((Parts { notifications, shutdown, agents, served, gateway, machine, core, mesh }, arrivals))
}

/// Says in the log every few seconds how far the store's upgrade is.
fn tell_of_upgrade() -> impl FnMut(usize, usize) {
    let (since, mut reported) = (Instant::now(), Instant::now());
    move |done, of| {
        if reported.elapsed() >= UPGRADE_TOLD_EVERY {
            reported = Instant::now();
            let left = and_time_left(done as u64, of as u64, since.elapsed());
            tracing::info!("upgrading the store: {done} of {of} values{left}");
        }
    }
}

/// Creates the models of `--model` that neither this node's store nor the mesh has.
async fn bring(
    core: &Arc<NodeCore>,
    models: &[(ModelName, PathBuf)],
    quantize: Option<Quantization>,
    arrivals: &Arrivals,
) -> anyhow::Result<()> {
    for (model, path) in models {
        if bring_one(core, model, path, quantize, arrivals).await? {
            tracing::info!(%model, path = %path.display(), "the model is on the mesh");
        } else {
            tracing::info!(%model, "the mesh has this model already");
        }
        // The group's first announcement has to reach this node's own directory, too.
        while core.models().get(model).is_none() && !core.models().is_dropped(model) {
            tokio::time::sleep(DIRECTORY_BEAT).await;
        }
        arrivals.end(model);
    }
    Ok(())
}

/// Whether `model` had to be created.
async fn bring_one(
    core: &Arc<NodeCore>,
    model: &ModelName,
    path: &Path,
    quantize: Option<Quantization>,
    arrivals: &Arrivals,
) -> anyhow::Result<bool> {
    let is_known = || core.models().get(model).is_some() || core.groups().has_replica(model);
    // After a restart the model is in this node's store.
    if is_known() {
        return Ok(false);
    }
    arrivals.enter(model, Stage::Reading);
    let source = StoredSource::of(vec![SourcePart::Path(std::path::absolute(path)?)], None);
    let new = NewModel::read(core, arrivals, model, path, quantize, source).await;
    // Meanwhile gossip may have told of the mesh's models.
    if is_known() {
        return Ok(false);
    }
    let new = new.map_err(|e| match e {
        ImportError::Refused(e) => BadInput::wrap(e.context("--model")),
        ImportError::Failed(e) => e.context(format!("--model {}", path.display())),
    })?;
    arrivals.enter(model, Stage::Founding);
    new.create(core, model).await.map_err(|e| anyhow!("--model {}: {e}", path.display()))?;
    Ok(true)
}

/// Nodes to contact, with their addresses parsed.
fn bootstrap_list(nodes: &[(NodeId, Vec<String>)]) -> anyhow::Result<Vec<(NodeId, Vec<Multiaddr>)>> {
    let parse = |(node, addresses): &(NodeId, Vec<String>)| {
        let parsed = addresses.iter().map(|a| parse_address(*node, a).map_err(anyhow::Error::msg));
        Ok((*node, parsed.collect::<anyhow::Result<Vec<_>>>()?))
    };
    nodes.iter().map(parse).collect()
}

fn core_config(
    settings: &RunSettings,
    data: &DataDir,
    mesh: &Mesh,
    invitation: Invitation,
    (opened, compute): (Opened, Arc<dyn Compute>),
    traffic: &Arc<TrafficMeter>,
) -> CoreConfig {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    CoreConfig {
        roles: settings.roles.clone(),
        record: NodeRecord {
            node: mesh.local(),
            roles: settings.roles.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            device: opened.probe.record,
            name: settings.guest.name.clone(),
            cores: u32::try_from(cores).unwrap_or(u32::MAX),
            ..NodeRecord::default()
        },
        invitation,
        membership: MembershipConfig::default(),
        maintenance: settings.retention.maintenance(data.path(), settings.store_quota_bytes),
        groups: GroupConfig {
            witness: !settings.roles.contains(&Role::Server),
            generation_after: settings.generation_after,
            served_models: settings.guest.served_models.clone(),
            ..GroupConfig::with_times(settings.heartbeat, settings.election_timeout)
        },
        compute,
        shares_steps: settings.shares_steps,
        mirror: settings.base_from_hub.then(|| Arc::new(HubMirror(traffic.clone())) as _),
        seed: rand::random(),
        clock: Arc::new(wall_clock),
    }
}

/// Runs agents whenever the node gives compute. A pause ends their programs and gives their episodes back.
async fn run_agents(
    runner: Runner,
    host: Arc<GatewayHost>,
    mut pauses: watch::Receiver<Option<Pause>>,
    shutdown: CancellationToken,
) -> Result<(), RunError> {
    while !shutdown.is_cancelled() {
        if pauses.borrow_and_update().is_none() {
            let mut pauses = pauses.clone();
            let paused = async { while pauses.borrow_and_update().is_none() && pauses.changed().await.is_ok() {} };
            let stop = async {
                tokio::select! {
                    () = shutdown.cancelled() => {}
                    () = paused => {}
                }
            };
            runner.run(host.clone(), stop).await?;
        } else {
            let _ends = shutdown.run_until_cancelled(pauses.changed()).await;
        }
    }
    Ok(())
}

/// Renews the leases of every open episode and gives idle ones back.
async fn keep_episodes(node: Node, shutdown: CancellationToken) {
    let client = node.backend.client();
    let mut beat = tokio::time::interval(REAP_BEAT);
    loop {
        tokio::select! {
            biased;
            () = shutdown.cancelled() => return,
            () = client.renewal_due() => {
                let running = node.gateway.running();
                for lost in client.claim(&[], 0, &running).await.revoked {
                    let _ = node.gateway.abort(lost, "its lease was given to another node").await;
                }
            }
            _ = beat.tick() => {
                node.gateway.reap().await;
                let slots = node.runner.as_ref().map_or(0, |runner| runner.stats().slots);
                node.core.set_agent_slots(u32::try_from(slots).unwrap_or(u32::MAX));
            }
        }
    }
}
