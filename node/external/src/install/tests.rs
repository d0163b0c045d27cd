//! A shell script stands in for Python and pip, but in the last tests.

use super::select::select_with;
use super::*;
use serde_json::json;

/// It logs each step, and fails at the one that the file `fails` names.
const FAKE_PYTHON: &str = r#"#!/bin/sh
step() { echo "$1" >>ROOT/log; if [ "$(cat ROOT/fails 2>/dev/null)" = "$1" ]; then echo "no luck at $1"; exit 3; fi; }
case "$*" in
  *ensurepip*) step check ;;
  "-I -m venv "*) step venv; mkdir -p "$4/bin"; cp "$0" "$4/bin/python" ;;
  "-I -m pip "*) echo "Collecting vllm"; touch "$TMPDIR/../wheel" "$(dirname "$0")/../$$"; step pip ;;
  *importlib*) echo "a warning"; cat ROOT/description ;;
  *" cuda") step "test on $CUDA_VISIBLE_DEVICES" ;;
  *) step test ;;
esac
"#;

struct Machine {
    root: tempfile::TempDir,
    python: PathBuf,
    engine: PathBuf,
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let machine = Self { python: root.path().join("python"), engine: root.path().join("engine"), root };
        machine.write("source", &FAKE_PYTHON.replace("ROOT", machine.root.path().to_str().unwrap()));
        // A program cannot start while the child of another test's thread has inherited it open for writing.
        let mut install = Command::new("install");
        assert!(install.args(["source", "python"]).current_dir(&machine.root).status().unwrap().success());
        machine.describe(|_| {});
        machine
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.root.path().join(name), text).unwrap();
    }

    fn describe(&self, change: impl FnOnce(&mut serde_json::Value)) {
        let versions = std::collections::BTreeMap::from_iter(pins());
        let mut description = json!({ "versions": versions, "cuda": { "major": 13, "minor": 0 }, "can_compile": true });
        description["versions"]["torch"] = json!(format!("{}+cu130", pins()[1].1));
        change(&mut description);
        self.write("description", &description.to_string());
    }

    /// The steps since the last call.
    fn steps(&self) -> String {
        let log = fs::read_to_string(self.root.path().join("log")).unwrap_or_default();
        self.write("log", "");
        log.trim().replace('\n', ", ")
    }

    fn installer<'a>(&'a self, driver: &'a Result<Driver, CudaError>) -> Installer<'a> {
        Installer { engine_directory: &self.engine, python: Some(&self.python), disk_free_bytes: DISK_BYTES, driver }
    }

    fn install(&self) -> Result<Environment, SetupError> {
        self.installer(&NO_DRIVER).install(|_| {})
    }
}

const NO_DRIVER: Result<Driver, CudaError> = Err(CudaError::NoLibrary);

fn driver(major: u32, capabilities: &[(u16, u16)]) -> Result<Driver, CudaError> {
    let gpu = |(index, capability): (u32, &(u16, u16))| Gpu {
        index,
        name: "Test".into(),
        uuid: None,
        compute_capability: *capability,
        total_bytes: 1 << 34,
        free_bytes: 1 << 33,
    };
    Ok(Driver { cuda: CudaVersion { major, minor: 0 }, gpus: (0..).zip(capabilities).map(gpu).collect() })
}

#[test]
fn a_second_installation_only_tests_unless_the_pins_or_the_packages_have_changed() {
    let machine = Machine::new();
    let mut lines = Vec::new();
    machine.installer(&NO_DRIVER).install(|progress| lines.push(format!("{progress:?}"))).unwrap();
    assert_eq!(machine.steps(), "check, venv, pip, test");
    assert!(lines.contains(&r#"Output("Collecting vllm")"#.to_owned()), "{lines:?}");
    assert!(is_installed(&machine.engine) && !machine.engine.join("downloads").exists());
    let in_use = Python::new(machine.python.clone(), &machine.engine).unwrap().scratch().join("of a running node");
    fs::write(&in_use, "").unwrap();
    machine.installer(&driver(13, &[(6, 1), (8, 9)])).install(|_| {}).unwrap();
    assert_eq!(machine.steps(), "test on 1");
    assert!(in_use.exists());
    for (file, text) in [(STAMP, "vllm==0.1"), ("bin/python", "")] {
        fs::remove_file(machine.engine.join("env").join(file)).unwrap();
        fs::write(machine.engine.join("env").join(file), text).unwrap();
        machine.install().unwrap();
        assert_eq!(machine.steps(), "check, venv, pip, test", "{file}");
    }
}

#[test]
fn an_unfinished_installation_is_never_used_and_the_next_one_keeps_only_its_downloads() {
    for step in ["pip", "test"] {
        let machine = Machine::new();
        machine.write("fails", step);
        let error = machine.install().unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.contains(&format!("no luck at {step}")), "{error}");
        assert!(!is_installed(&machine.engine) && machine.engine.join("downloads/wheel").exists());
        machine.write("fails", "");
        machine.install().unwrap();
        assert_eq!(fs::read_dir(machine.engine.join("env")).unwrap().count(), 3, "bin, the stamp and one pip's file");
    }
}

#[test]
fn nothing_is_downloaded_without_room_without_a_python_or_beside_another_installation() {
    let machine = Machine::new();
    let error = Installer { disk_free_bytes: 5 << 30, ..machine.installer(&NO_DRIVER) }.install(|_| {}).unwrap_err();
    assert!(matches!(error, SetupError::DiskFull { .. }) && error.to_string().contains("5.0 GiB are free"), "{error}");
    let machine = Machine::new();
    machine.write("fails", "check");
    assert!(matches!(machine.install(), Err(SetupError::NoPython(_))));
    assert_eq!(machine.steps(), "check");
    let machine = Machine::new();
    let beside = |_: Progress<'_>| assert!(matches!(machine.install(), Err(SetupError::Busy(_))));
    machine.installer(&NO_DRIVER).install(beside).unwrap();
}

#[test]
fn auto_takes_vllm_where_it_runs_on_a_gpu_and_vllm_says_why_it_cannot() {
    let machine = Machine::new();
    let gpus = |choice, python, driver: Result<Driver, CudaError>| {
        let selected = select_with(choice, python, &machine.engine, || driver).map_err(|error| error.to_string())?;
        Ok::<_, String>(selected.map(|installation| installation.gpus.len()))
    };
    let (good, own) = (|| driver(13, &[(8, 9), (6, 1), (9, 0)]), Some(machine.python.as_path()));
    assert_eq!(gpus(EngineChoice::Auto, None, good()), Ok(None));
    assert!(gpus(EngineChoice::Vllm, None, good()).unwrap_err().contains("run `starling engine install`"));
    assert_eq!(gpus(EngineChoice::Auto, own, good()), Ok(Some(2)));
    assert_eq!(gpus(EngineChoice::Auto, own, NO_DRIVER), Ok(Some(0)));
    assert!(gpus(EngineChoice::Auto, own, driver(12, &[(8, 9)])).unwrap_err().contains("580"));
    machine.install().unwrap();
    assert_eq!(gpus(EngineChoice::Auto, None, good()), Ok(Some(2)));
    assert_eq!(gpus(EngineChoice::Builtin, None, good()), Ok(None));
    for (driver, message) in [
        (NO_DRIVER, "no NVIDIA GPU was found"),
        (driver(12, &[(8, 9)]), "driver is too old"),
        (driver(13, &[(7, 0)]), "compute capability 7.0) is too old"),
    ] {
        assert_eq!(gpus(EngineChoice::Auto, None, driver.clone()), Ok(None));
        assert!(gpus(EngineChoice::Vllm, None, driver).unwrap_err().contains(message), "{message}");
    }
}

#[test]
fn missing_packages_are_errors_and_untested_versions_are_warnings() {
    let machine = Machine::new();
    let survey = |driver| Survey::new(Some(&machine.python), &machine.engine, &driver);
    assert_eq!(survey(driver(13, &[(8, 0)])).unwrap().warnings, [""; 0]);
    machine.describe(|description| {
        (description["versions"]["vllm"], description["can_compile"]) = (json!("0.32.0"), json!(false));
        description["cuda"]["major"] = json!(12);
    });
    let warnings = survey(driver(12, &[(7, 5)])).unwrap().warnings;
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for (warning, part) in
        warnings.iter().zip(["vllm 0.32.0 (expected 0.", "Gemma needs --engine torch", "python3-dev"])
    {
        assert!(warning.contains(part), "{warning}");
    }
    machine.describe(|description| drop(description["versions"].as_object_mut().unwrap().remove("peft")));
    let error = survey(NO_DRIVER).unwrap_err().to_string();
    assert!(error.contains("lacks peft; install peft==0.22.0 there"), "{error}");
    for program in ["/no/such/python", "/bin/true", "/tmp"] {
        assert!(matches!(Environment::inspect(Path::new(program)), Err(SetupError::NotPython { .. })), "{program}");
    }
}

#[test]
fn a_program_that_hangs_is_given_up() {
    for script in ["sleep 600", "exec >&- 2>&-; sleep 600"] {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        assert_eq!(run(command, Duration::from_millis(50), |_| {}), Err("it was silent for 50ms".into()));
    }
}

#[test]
fn a_real_environment_for_the_cpu_is_accepted_even_beside_a_gpu() {
    let Some(python) = starling_fixtures::engine_python() else { return };
    let survey = Survey::new(Some(&python), Path::new("/nowhere"), &driver(13, &[(8, 9)])).unwrap();
    assert_eq!((survey.environment.versions.vllm.as_str(), survey.gpus.len()), (pins()[0].1, 0));
    assert!(survey.warnings.last().unwrap().contains("run on the CPU"), "{:?}", survey.warnings);
}
