//! The weights that steps store, merge and delete, and that servers load.

use super::*;

#[tokio::test(start_paused = true)]
async fn what_adapters_lie_on_stays_with_their_job() {
    let devices = (1..=2).map(|n| device(n, SECOND)).collect();
    let w = world_that_trains(lora(), devices, 1, MaintenanceConfig::default()).await;
    let first = state(&w, id(1)).weights.clone();
    run_group(&w).await;
    let job = state(&w, id(1)).running_job().unwrap().job;
    let base = |w: &World| state(w, id(1)).run(job).unwrap().reference().cloned();
    assert_eq!(base(&w), first);
    replace_job(&w, TrainerSpec::default(), SECOND_JOB).await;
    run_group(&w).await;
    assert_eq!(base(&w), first);
    assert_eq!(state(&w, id(1)).reference, None);
}

/// Steps of release 0.2.0 name the hash of the merged file, which nobody has stored.
#[tokio::test(start_paused = true)]
async fn every_node_makes_the_single_file_of_a_former_step_from_its_adapters() {
    let devices = (1..=2).map(real_device).collect();
    let w = world_in(Layout::SingleFile, lora(), devices, 1, MaintenanceConfig::default()).await;
    run_group(&w).await;
    let now = state(&w, id(1));
    let (delta, core) = (now.weights_delta.as_ref(), w.core(id(1)));
    let opened =
        w.as_node(id(1), core.blobs().open_version(now.weights.as_ref().unwrap(), delta, &[id(2)])).await.unwrap();
    let mut merged = BTreeMap::<String, Vec<u8>>::new();
    merge_files(&opened.base.files, &opened.adapters.unwrap(), MergePrecision::Described, &mut merged).unwrap();
    let named = Manifest::of(&merged["model.safetensors"]);
    for node in [id(2), id(99)] {
        let core = w.core(node);
        assert!(!missing_chunks(&**core.store(), &named).unwrap().is_empty());
        let made = w.as_node(node, core.blobs().open_merged(&named, delta, None, &servers(&w))).await.unwrap();
        assert!(made.manifest == named && made.first() == merged["model.safetensors"]);
    }
}

fn stored_files(w: &World, node: NodeId) -> Vec<(String, u64)> {
    w.core(node).store().list_files().unwrap()
}

fn all_serve_the_newest(w: &World) -> bool {
    let newest = servers(w).into_iter().map(|n| state(w, n).version).max();
    servers(w).into_iter().all(|n| w.core(n).hosting().list().first().map(|hosted| hosted.version) == newest)
}

#[tokio::test(start_paused = true)]
async fn adapters_are_merged_only_for_the_job_that_follows_theirs_and_by_every_server() {
    let mut kl = TrainerSpec::default();
    kl.algorithm.kl.coefficient = 0.01;
    let mut larger = lora();
    larger.lora.as_mut().unwrap().rank += 1;
    for (next, is_merged) in [(lora(), false), (larger, true), (kl, true)] {
        let devices = (1..=3).map(real_device).collect();
        let mut w = world_that_trains(lora(), devices, 0, MaintenanceConfig::default()).await;
        let first = state(&w, id(1)).weights.clone().unwrap();
        for _ in 0..2 {
            run_group(&w).await;
        }
        w.until("all serve", 10 * SECOND, all_serve_the_newest).await;
        let now = state(&w, id(1));
        let (weights, delta) = (now.weights.as_ref().unwrap(), now.weights_delta.as_ref().unwrap());
        assert_eq!((weights.content, &delta.base, &delta.adapted()), (Content::Adapted, &first, weights));
        assert!(servers(&w).into_iter().all(|n| stored_files(&w, n).len() == 1), "the base alone");

        replace_job(&w, next, SECOND_JOB).await;
        w.until("all merge", 10 * SECOND, |w| servers(w).into_iter().all(|n| stored_files(w, n).len() == 2)).await;
        // No log names the merged weights before the job's first step, however long that takes.
        sleep(2 * 3600 * SECOND).await;
        assert!(servers(&w).into_iter().all(|n| stored_files(&w, n) == stored_files(&w, id(1))));
        assert_eq!(stored_files(&w, id(1)).len(), 2);
        run_group(&w).await;
        let merged = state(&w, id(1)).reference.clone().unwrap().weights;
        let opened = w.as_node(id(1), w.core(id(1)).blobs().open(&merged, &[])).await.unwrap();
        assert_eq!(opened.adapters.is_none(), is_merged, "equal adapters are kept beside the base");
        assert!(merged != first && servers(&w).into_iter().all(|n| is_held(&**w.core(n).store(), &merged).unwrap()));
        w.kill(leader(&w).unwrap());
        w.until("another one leads", 30 * SECOND, |w| leader(w).is_some()).await;
        run_group(&w).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_file_is_upgraded_by_its_first_leader_and_trains_to_the_same_bits() {
    for trainer in [TrainerSpec::default(), lora()] {
        let mut last = Vec::new();
        for layout in [Layout::Files, Layout::SingleFile] {
            let devices = (1..=2).map(real_device).collect();
            let w = world_in(layout, trainer.clone(), devices, 1, MaintenanceConfig::default()).await;
            run_group(&w).await;
            run_group(&w).await;
            run_group(&w).await;
            w.until("all serve", 10 * SECOND, all_serve_the_newest).await;
            let now = state(&w, id(1));
            let (weights, delta) = (now.weights.as_ref().unwrap(), now.weights_delta.as_ref());
            assert_eq!((now.layout, weights.layout()), (Layout::Files, Layout::Files));
            let merged =
                w.as_node(id(2), w.core(id(2)).blobs().open_merged(weights, delta, None, &[id(1)])).await.unwrap();
            last.push(Hash::of(merged.first()));
        }
        assert_eq!(last[0], last[1]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_without_a_gradient_writes_nothing_and_former_optimizer_states_go() {
    let w = world((1..=2).map(real_device).collect(), 1, MaintenanceConfig::default()).await;
    for _ in 0..8 {
        run_group(&w).await;
        sleep(SECOND).await;
    }
    sleep(90 * SECOND).await;
    let before = state(&w, id(1));
    let state_len = before.optimizer_state.as_ref().unwrap().1.len_bytes;
    let states = |n| stored_files(&w, n).into_iter().filter(|(_, len)| *len == state_len).count();
    assert_eq!([states(id(1)), states(id(2))], [1, 1]);

    let files = |w: &World| servers(w).into_iter().flat_map(|n| stored_files(w, n)).collect::<BTreeSet<_>>();
    let stored = files(&w);
    for assignment in lease(&w, 2).await {
        let sealed = seal(&assignment, 1.0, Hash([0; 32]));
        w.as_node(id(99), w.core(id(99)).rollouts().replicate(&model(), JOB, sealed, 2)).await.unwrap();
    }
    w.until("it is committed", 20 * SECOND, |w| state(w, id(1)).version > before.version).await;
    w.until("all serve", 10 * SECOND, all_serve_the_newest).await;
    let after = state(&w, id(1));
    assert_eq!((&after.weights, &after.optimizer_state), (&before.weights, &before.optimizer_state));
    assert!(files(&w).is_subset(&stored));
}

/// A job's adapters lie on the weights of its start, however many versions came since; the next leader needs those.
#[tokio::test(start_paused = true)]
async fn a_job_goes_on_elsewhere_after_many_steps_from_weights_that_another_job_made() {
    let devices = (1..=3).map(|n| device(n, SECOND)).collect();
    let mut w = world(devices, 1, MaintenanceConfig::default()).await;
    run_group(&w).await;
    replace_job(&w, lora(), SECOND_JOB).await;
    let first = state(&w, id(1)).weights.clone().unwrap();
    for _ in 0..7 {
        run_group(&w).await;
        // Former weights are deleted after a minute.
        sleep(30 * SECOND).await;
    }
    assert_eq!(state(&w, id(1)).reference.as_ref().map(|r| &r.weights), Some(&first));
    let has = |n: NodeId| is_held(&**w.core(n).store(), &first).unwrap();
    assert_eq!(servers(&w).into_iter().map(has).collect::<Vec<_>>(), [true; 3]);
    w.kill(leader(&w).unwrap());
    w.until("another one leads", 30 * SECOND, |w| leader(w).is_some()).await;
    run_group(&w).await;
}

#[tokio::test(start_paused = true)]
async fn a_server_without_memory_for_two_versions_unloads_the_old_one_first() {
    let [tight, roomy] = [(2, 1), (3, 2)].map(|(node, capacity)| Bounded::new(small_device(node), capacity));
    let w = world(vec![device(1, SECOND), tight.clone(), roomy.clone()], 0, MaintenanceConfig::default()).await;
    for _ in 0..3 {
        run_group(&w).await;
        w.until("all serve", 10 * SECOND, all_serve_the_newest).await;
    }
    assert_eq!([tight, roomy].map(|device| device.most_copies.load(Ordering::Relaxed)), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn the_witness_of_a_lone_server_deletes_former_weights_and_optimizer_states() {
    let mut w = world(vec![real_device(1)], 1, MaintenanceConfig::default()).await;
    let witness = id(50);
    w.start(witness, Role::Witness).await;
    w.settle().await;
    let mut versions = Vec::new();
    for _ in 0..8 {
        run_group(&w).await;
        sleep(SECOND).await;
        let now = state(&w, id(1));
        versions.push([now.weights.clone().unwrap(), now.optimizer_state.clone().unwrap().1]);
    }
    let held = |w: &World, kind: usize| -> Vec<bool> {
        versions.iter().map(|both| is_held(&**w.core(witness).store(), &both[kind]).unwrap()).collect()
    };
    assert_eq!([held(&w, 0), held(&w, 1)], [[true; 8]; 2]);
    sleep(90 * SECOND).await;
    assert_eq!(held(&w, 0), [false, false, false, true, true, true, true, true]);
    assert_eq!(held(&w, 1), [false, false, false, false, false, false, false, true]);
    assert_eq!(w.core(id(1)).groups().voters(&model()), [id(1)]);
}

/// After a cut, Raft may hear a voter before the membership protocol counts it as alive.
#[tokio::test(start_paused = true)]
async fn a_step_that_ends_while_a_cut_heals_has_two_holders() {
    for cut_ms in (4000..7000).step_by(100) {
        let w = world((1..=2).map(|n| device(n, 8 * SECOND)).collect(), 1, MaintenanceConfig::default()).await;
        run_group(&w).await;
        let cut = async {
            sleep(2 * SECOND).await;
            w.network.isolate(leader(&w).unwrap());
            sleep(Duration::from_millis(cut_ms)).await;
            w.network.heal_all();
        };
        tokio::join!(run_group(&w), cut);
        let steps = w.as_node(id(1), w.core(id(1)).steps(&model(), PolicyVersion(2))).await.unwrap();
        assert_eq!(steps[0].holders.len(), 2, "after a cut of {cut_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn files_wait_for_a_second_holder_while_the_quorum_is_away() {
    let w = world((1..=3).map(|n| device(n, SECOND)).collect(), 1, MaintenanceConfig::default()).await;
    let core = w.core(id(1));
    let file = w.as_node(id(1), core.blobs().put(b"tasks".to_vec())).await.unwrap();
    let place = async || w.as_node(id(1), core.place_on_second(&model(), file.hash, vec![file.clone()])).await;
    w.network.isolate(id(1));
    w.until("it is alone", 30 * SECOND, |_| core.membership().live_count() == 1).await;
    assert!(place().await.unwrap_err().to_string().contains("1 of 3 voters are alive"));
    w.network.heal_all();
    assert_eq!(place().await.unwrap().len(), 2);
}
