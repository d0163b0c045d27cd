//! Machines and peers that other programs play: an old processor, a slow disk, a container, a node of
//! the first release.

use super::{FREE, IN_NAMESPACES, RUN_LIMIT, finds, lacks, lacks_namespaces};
use anyhow::{Context, ensure};
use libp2p::futures::StreamExt;
use libp2p::swarm::SwarmEvent;
use libp2p::{SwarmBuilder, identify, tcp, tls, yamux};
use serde_json::{Value, json};
use starling_bootstrap::Identity;
use starling_bootstrap::ticket::Ticket;
use starling_protocol::Hash;
use starling_tests::{Role, TestMesh, patience, repository, starling_binary};
use std::process::Command;
use std::time::Instant;

const WITNESS: [&str; 4] = ["--role", "witness", "--device", "cpu"];

/// Ensures that the doctor finds the fault `id` where the command `run` runs it, and says `what` of it. `$DATA` is the
/// node's folder.
fn found_under(run: &[&str], options: &[&str], id: &str, what: &str) -> anyhow::Result<()> {
    if lacks(run[0]) {
        return Ok(());
    }
    let (folder, program, begun) = (tempfile::tempdir()?, starling_binary()?, Instant::now());
    let mut command = Command::new(run[0]);
    command.env("DATA", folder.path()).args(&run[1..]).arg(program).arg("--data").arg(folder.path());
    let output = command.args(["doctor", "--json"]).args(&FREE[..4]).args(options).output()?;
    let took = begun.elapsed();
    let facts: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    let is_it = |finding: &Value| finding["id"] == id && finding.to_string().contains(what);
    ensure!(facts["findings"].as_array().is_some_and(|found| found.iter().any(is_it)), "{id}, {what:?}: {facts}");
    ensure!(took < patience(RUN_LIMIT), "it took {took:?}");
    Ok(())
}

/// The same in namespaces of its own, which the shell's command `before` prepares.
fn found_apart(before: &str, options: &[&str], id: &str, what: &str) -> anyhow::Result<()> {
    if lacks_namespaces() {
        return Ok(());
    }
    let line = format!("{before} && exec \"$0\" \"$@\"");
    found_under(&[&IN_NAMESPACES[..], &[&line]].concat(), options, id, what)
}

#[test]
fn a_container_and_a_disk_that_are_too_small_for_the_model_are_named() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    // The shape of SmolLM2-135M. The doctor reads no weights.
    let config = json!({
        "model_type": "llama", "vocab_size": 49152, "hidden_size": 576, "intermediate_size": 1536,
        "num_hidden_layers": 30, "num_attention_heads": 9, "num_key_value_heads": 3, "max_position_embeddings": 8192,
        "rms_norm_eps": 1e-5, "rope_theta": 1e5, "tie_word_embeddings": true,
    });
    std::fs::write(folder.path().join("config.json"), config.to_string())?;
    let options = ["--device", "cpu", "--model", &format!("smol={}", folder.path().display())];
    // The kernel's files for a control group of 1 GiB.
    let container = "cd \"$DATA\" && echo 1073741824 > memory.max && echo 0 > memory.current && \
                     echo 0::/ > cgroup && mount --bind cgroup /proc/$$/cgroup && \
                     echo \"1 0 0:1 / $DATA rw - cgroup2 cgroup2 rw\" > mounts && mount --bind mounts /proc/$$/mountinfo";
    found_apart(container, &options, "memory-short", "allows 1.0 GiB of the machine's")?;
    found_apart("mount -t tmpfs -o size=1g starling-test \"$DATA\"", &options, "disk-full", "has capacity for")
}

#[test]
fn a_chat_template_that_fails_or_whose_calls_cannot_be_parsed_is_named() -> anyhow::Result<()> {
    let (model, embedded) = (tempfile::tempdir()?, repository().join("node/embedded"));
    for name in ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"] {
        std::fs::copy(embedded.join(name), model.path().join(name))?;
    }
    let good = std::fs::read_to_string(embedded.join("chat_template.jinja"))?;
    let options = ["--device", "cpu", "--model", &format!("m={}", model.path().display())];
    for (template, id, what) in [
        (format!("{good}{{{{ tools | length }}}}"), "template-fails", "cannot calculate length"),
        (good.replace("<|call|>", "CALL "), "template-tools", "CALL starling_forecast"),
    ] {
        std::fs::write(model.path().join("chat_template.jinja"), template)?;
        found_under(&["env"], &options, id, what)?;
    }
    Ok(())
}

#[test]
fn a_folder_that_is_read_only_is_named() -> anyhow::Result<()> {
    found_apart("mount -t tmpfs -o ro,mode=700 starling-test \"$DATA\"", &WITNESS, "disk-fails", "Read-only")
}

#[test]
fn a_system_without_user_namespaces_has_no_sandbox() -> anyhow::Result<()> {
    if starling_fixtures::lacks_sandbox() {
        return Ok(());
    }
    // Each user namespace has a limit of its own.
    let none = "echo 0 > /proc/sys/user/max_user_namespaces";
    found_apart(none, &["--role", "client", "--agent", "deployed"], "sandbox", "may make no user namespaces")
}

#[test]
fn a_driver_that_is_too_old_is_named() -> anyhow::Result<()> {
    let old = "export VK_DRIVER_FILES=/nowhere && mount -t tmpfs starling-test /proc/driver && \
               mkdir /proc/driver/nvidia && \
               echo 'NVRM version: NVIDIA UNIX x86_64 Kernel Module  470.57.02' > /proc/driver/nvidia/version";
    found_apart(old, &["--device", "vulkan:0"], "gpu-fails", "Update NVIDIA's driver: it is 470.57.02")
}

/// The kernel names a Skylake Xeon, which has AVX-512, and QEMU offers AVX2 only.
#[cfg(target_arch = "x86_64")]
#[test]
fn a_virtual_machine_that_hides_avx512_is_named() -> anyhow::Result<()> {
    if lacks("qemu-x86_64") {
        return Ok(());
    }
    let guest = "printf 'vendor_id: GenuineIntel\\ncpu family: 6\\nmodel: 85\\nflags: avx2 hypervisor\\n' > \"$DATA/cpu\" && \
                 mount --bind \"$DATA/cpu\" /proc/cpuinfo && exec qemu-x86_64 -cpu Haswell \"$0\" \"$@\"";
    found_apart(guest, &WITNESS, "processor-slow", "this virtual machine has no AVX-512")
}

/// It is the oldest one that the manual promises.
#[cfg(target_arch = "x86_64")]
#[test]
fn a_processor_of_2010_runs_the_program_and_is_named() -> anyhow::Result<()> {
    found_under(&["qemu-x86_64", "-cpu", "Westmere"], &WITNESS, "processor-slow", "has no AVX2")
}

/// A check that took too long still runs at the end, perhaps in a driver's compiler. The loader tells what it calls.
#[cfg(target_env = "gnu")]
#[test]
fn no_library_is_torn_down_at_the_end() -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut command = Command::new(starling_binary()?);
    let output = command.env("LD_DEBUG", "files").arg("--data").arg(folder.path()).arg("doctor").args(FREE).output()?;
    let reported = String::from_utf8_lossy(&output.stderr);
    let calls = |what| reported.lines().any(|line| line.contains(what) && line.contains("libstdc++"));
    ensure!(calls("calling init") && !calls("calling fini"), "{reported}");
    ensure!(String::from_utf8_lossy(&output.stdout).contains(" found"), "{output:?}");
    Ok(())
}

#[test]
fn a_disk_that_syncs_slowly_is_named() -> anyhow::Result<()> {
    for delay in ["150ms", "1500ms"] {
        let late = format!("--inject=fsync,fdatasync:delay_exit={delay}");
        let run = ["strace", "-f", "--seccomp-bpf", "-o", "/dev/null", "--trace=fsync,fdatasync", &late];
        found_under(&run, &WITNESS, "disk-slow", "a synced write").context(delay)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_peer_that_speaks_older_messages_is_named() -> anyhow::Result<()> {
    let (key, network) = (Identity::generate(), Hash::of(b"old"));
    let speaks = format!("/starling/{}/7", network.short());
    let mut old = SwarmBuilder::with_existing_identity(key.keypair())
        .with_tokio()
        .with_tcp(tcp::Config::default(), tls::Config::new, yamux::Config::default)?
        .with_behaviour(|key| identify::Behaviour::new(identify::Config::new(speaks, key.public())))?
        .build();
    old.listen_on("/ip4/127.0.0.1/tcp/0".parse()?)?;
    let address = loop {
        if let SwarmEvent::NewListenAddr { address, .. } = old.select_next_some().await {
            break address;
        }
    };
    tokio::spawn(old.count());
    let nodes = vec![(key.node_id(), vec![address.to_string()])];
    let ticket = Ticket { mesh: "old".into(), network, nodes, expires_ms: None, trusted: Vec::new(), invite: None };
    let mut mesh = TestMesh::new("doctor-old")?;
    let new = mesh.add_with_ticket("new", Role::Witness, Some(ticket.encode()?)).await?;
    finds(&mesh, new, &["version-apart", "unreachable"]).await?;
    mesh.passed();
    Ok(())
}
