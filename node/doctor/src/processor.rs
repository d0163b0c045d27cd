//! The processor: instructions that a virtual machine hides, and more threads than cores.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_compute::WeightFormat;
use starling_engine::Device;
use starling_engine::device::numeric_class;
use starling_protocol::job::WeightDtype;

/// Families and models of processors with AVX-512, by the Linux kernel's `intel-family.h` and `cpu/amd.c`.
const WITH_AVX512: [(&str, u32, std::ops::RangeInclusive<u32>); 9] = [
    ("GenuineIntel", 6, 0x55..=0x55),
    ("GenuineIntel", 6, 0x6a..=0x6a),
    ("GenuineIntel", 6, 0x6c..=0x6c),
    ("GenuineIntel", 6, 0x8f..=0x8f),
    ("GenuineIntel", 6, 0xad..=0xae),
    ("GenuineIntel", 6, 0xcf..=0xcf),
    ("AuthenticAMD", 0x19, 0x10..=0x1f),
    ("AuthenticAMD", 0x19, 0x60..=0xaf),
    ("AuthenticAMD", 0x1a, 0x00..=0x7f),
];

#[derive(Debug)]
struct Facts {
    /// The instructions that the engine uses, as in a device's class: `avx2`.
    level: String,
    cpuinfo: String,
    cores: usize,
    /// `--threads`, if it was given.
    threads: Option<usize>,
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let class = numeric_class(&Device::Cpu.into(), WeightFormat::F32, WeightDtype::F32);
    judge(&Facts {
        level: class.rsplit('-').next().unwrap_or_default().to_owned(),
        cpuinfo: starling_machine::system::cpuinfo(),
        cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        threads: target.args.threads,
    })
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    let field = |name: &str| {
        let line = facts.cpuinfo.lines().find(|line| line.split(':').next().is_some_and(|key| key.trim() == name));
        line.and_then(|line| line.split_once(':')).map_or("", |(_, value)| value.trim())
    };
    let number = |name| field(name).parse::<u32>().unwrap_or_default();
    let is_virtual = field("flags").split(' ').any(|flag| flag == "hypervisor");
    let has_avx512 = WITH_AVX512.iter().any(|(vendor, family, models)| {
        *vendor == field("vendor_id") && *family == number("cpu family") && models.contains(&number("model"))
    });
    let missing = match facts.level.as_str() {
        "sse2" => Some("AVX2"),
        "avx2" if is_virtual && has_avx512 => Some("AVX-512"),
        _ => None,
    };
    outcomes.push(match missing {
        Some(missing) => {
            let what = match is_virtual {
                true => format!("this virtual machine has no {missing}"),
                false => format!("this CPU has no {missing}"),
            };
            let remedy = match is_virtual {
                true => "Pass the host's CPU through: `-cpu host`, in libvirt `<cpu mode='host-passthrough'/>`.",
                false => "Such a machine is better used as a client or witness.",
            };
            Outcome::Fault(Finding::new(Fault::ProcessorSlow, what, "models run much slower than they could", remedy))
        }
        None => Outcome::Fine(format!("computes with {}", facts.level)),
    });
    outcomes.push(match facts.threads.filter(|threads| *threads > facts.cores) {
        Some(threads) => Outcome::Fault(Finding::new(
            Fault::Threads,
            format!("--threads {threads}, and this process may use {} of the machine's cores", facts.cores),
            "threads wait for each other, and heartbeats are delayed",
            format!("Start with --threads {}, or give the container or service more cores.", facts.cores),
        )),
        None => Outcome::Fine(format!("{} cores", facts.cores)),
    });
    outcomes
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;

    fn of(level: &str, vendor: &str, family: u32, model: u32, flags: &str) -> Vec<String> {
        let cpuinfo = format!(
            "processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: {family}\nmodel\t\t: {model}\nmodel name\t: X\nflags\t\t: fpu {flags}\n"
        );
        ids(&judge(&Facts { level: level.into(), cpuinfo, cores: 4, threads: None }))
    }

    #[test]
    fn instructions_that_a_virtual_machine_hides_are_named() {
        let (milan, sapphire_rapids) = (1, 143);
        assert_eq!(of("avx2", "AuthenticAMD", 25, milan, "hypervisor"), [""; 0], "the processor has no more");
        assert_eq!(of("avx512", "GenuineIntel", 6, sapphire_rapids, "hypervisor"), [""; 0]);
        assert_eq!(of("avx2", "GenuineIntel", 6, sapphire_rapids, "hypervisor"), ["processor-slow"]);
        assert_eq!(of("avx2", "GenuineIntel", 6, sapphire_rapids, ""), [""; 0], "switched off by its owner");
        assert_eq!(of("sse2", "GenuineIntel", 6, 6, "hypervisor"), ["processor-slow"]);
        assert_eq!(of("aarch64", "", 0, 0, ""), [""; 0]);
    }

    #[test]
    fn more_threads_than_cores_are_a_fault() {
        let of = |threads| Facts { level: "avx2".into(), cpuinfo: String::new(), cores: 4, threads };
        assert_eq!(ids(&judge(&of(Some(5)))), ["threads"]);
        assert_eq!(ids(&judge(&of(Some(4)))), [""; 0]);
    }
}
