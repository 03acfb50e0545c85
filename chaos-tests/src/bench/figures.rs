//! From what was measured to what can be compared.

use serde_json::{Map, Value, json};

use crate::lab::netns::seconds;
use crate::lab::registry::Sent;

/// Share of the cores from which on a run has measured the machine.
const BUSY_SHARE_MAX: f64 = 0.8;

const GIB: f64 = (1_u64 << 30) as f64;
const MIB: f64 = (1_u64 << 20) as f64;

/// The rates that bound a rollout, in Mb/s as the links have them.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    /// Uplink of who has the image at the beginning: the registry, or a neighbour.
    pub(crate) source: f64,
    /// Downlink of every node that wants it.
    pub(crate) down: f64,
    /// Uplink of each of them.
    pub(crate) ups: Vec<f64>,
}

impl Links {
    /// The least time in seconds in which all nodes can have so many bytes, if they begin together: the source has to send
    /// them once, each node has to receive them, and all uplinks together have to carry a copy per node (Kumar and Ross,
    /// "Peer-Assisted File Distribution: The Minimum Distribution Time", HotWeb 2006).
    pub(crate) fn fluid_bound(&self, bytes: u64) -> f64 {
        let all = self.source + self.ups.iter().sum::<f64>();
        seconds(
            bytes,
            self.source.min(self.down).min(all / self.ups.len() as f64),
        )
    }

    /// [`Links::fluid_bound`] counted from the first start, where the last node begins so many seconds after it.
    pub(crate) fn bound(&self, bytes: u64, last_start: f64) -> f64 {
        self.fluid_bound(bytes)
            .max(last_start + seconds(bytes, self.down))
    }
}

/// When one client began and ended, in seconds since the first of them began.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Times {
    /// When it asked for the manifest, or gave its program the torrent.
    pub(crate) began: f64,
    /// When it had the last byte.
    pub(crate) ended: f64,
    /// From its request for the first layer to the first byte of it; None where the contestant does not say.
    pub(crate) first_byte: Option<f64>,
}

/// What one run has measured.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    /// Clients that were to finish, in no order.
    pub(crate) times: Vec<Times>,
    /// Whether each client's time counts from its own start, and not from that of the first.
    pub(crate) from_own_start: bool,
    /// The least time that it can take; None where there is no such thing.
    pub(crate) bound: Option<f64>,
    pub(crate) wanted_bytes: u64,
    pub(crate) sent: Sent,
    /// What left the registry's host.
    pub(crate) interface_bytes: u64,
    /// CPU seconds of the contestant's daemons.
    pub(crate) cpu: f64,
    /// Of them, those that the kernel used on their behalf: much of what the lab's links cost is in there.
    pub(crate) cpu_kernel: f64,
    /// The most memory that one of these daemons has used; None where there is none.
    pub(crate) peak_memory_bytes: Option<u64>,
    /// Bytes that nodes had from each other; None where the contestant does not say.
    pub(crate) peer_bytes: Option<u64>,
    /// Shares of the cores' time: of the benchmark's processes, and of all processes and the kernel.
    pub(crate) own_share: f64,
    pub(crate) machine_share: f64,
}

impl Measured {
    /// As the fields of a run's line.
    pub(crate) fn json(&self) -> Value {
        let base = |times: &Times| {
            if self.from_own_start {
                times.began
            } else {
                0.0
            }
        };
        let took: Vec<f64> = self
            .times
            .iter()
            .map(|times| times.ended - base(times))
            .collect();
        let (last, middle) = (
            took.iter().copied().fold(0.0, f64::max),
            median(&took).unwrap_or_default(),
        );
        let first_bytes: Vec<f64> = self
            .times
            .iter()
            .filter_map(|times| times.first_byte)
            .collect();
        let per_wanted = |bytes: u64| rounded(bytes as f64 / self.wanted_bytes.max(1) as f64);
        let peer_bytes = self.peer_bytes.filter(|bytes| *bytes > 0);
        json!({
            "clients": self.times.len(),
            "measured_from": if self.from_own_start {
                "each client's own start, to its finish"
            } else {
                "the first client's start, to each client's own finish"
            },
            "last_start_s": rounded(self.times.iter().map(|times| times.began).fold(0.0, f64::max)),
            "last_s": rounded(last),
            "median_s": rounded(middle),
            "bound_s": self.bound.map(rounded),
            "last_ratio": self.bound.map(|bound| rounded(last / bound)),
            "median_ratio": self.bound.map(|bound| rounded(middle / bound)),
            "first_byte_s": median(&first_bytes).map(rounded),
            "first_byte_max_s": first_bytes.iter().copied().reduce(f64::max).map(rounded),
            "wanted_bytes": self.wanted_bytes,
            "registry_body_bytes": self.sent.blob_bytes,
            "registry_interface_bytes": self.interface_bytes,
            "registry_share": per_wanted(self.sent.blob_bytes),
            "interface_share": per_wanted(self.interface_bytes),
            "requests": self.sent.requests,
            "peer_bytes": self.peer_bytes,
            "cpu_s": rounded(self.cpu),
            "cpu_kernel_s": rounded(self.cpu_kernel),
            "cpu_s_per_gib_from_peers": peer_bytes.map(|bytes| rounded(self.cpu * GIB / bytes as f64)),
            "peak_rss_mib": self.peak_memory_bytes.map(|bytes| rounded(bytes as f64 / MIB)),
            "own_share": rounded(self.own_share),
            "machine_share": rounded(self.machine_share),
            "busy": busy(self.own_share, self.machine_share),
        })
    }
}

/// Who kept the cores so busy that the figures are the machine's: what the benchmark ran, or others, at least in part. Judges
/// shares of the cores' time: of the benchmark's processes, and of all.
fn busy(own_share: f64, machine_share: f64) -> Option<&'static str> {
    if own_share > BUSY_SHARE_MAX {
        Some("own")
    } else {
        (machine_share > BUSY_SHARE_MAX).then_some("others")
    }
}

/// The median of each figure that lines of runs have.
pub(crate) fn medians(lines: &[&Value]) -> Map<String, Value> {
    let Some(keys) = lines.first().and_then(|line| line.as_object()) else {
        return Map::new();
    };
    let figures = keys.keys().filter(|key| *key != "run").filter_map(|key| {
        let values: Vec<f64> = lines.iter().filter_map(|line| line[key].as_f64()).collect();
        Some((key.clone(), json!(rounded(median(&values)?))))
    });
    figures.collect()
}

/// The middle, or the mean of the two in the middle; None of nothing.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let upper = *sorted.get(sorted.len() / 2)?;
    let lower = if sorted.len().is_multiple_of(2) {
        sorted[sorted.len() / 2 - 1]
    } else {
        upper
    };
    Some(f64::midpoint(lower, upper))
}

/// Puts the keys of one object into another.
pub(crate) fn extend(into: &mut Value, from: Value) {
    if let (Some(into), Value::Object(from)) = (into.as_object_mut(), from) {
        into.extend(from);
    }
}

/// To a tenth of a thousandth: what is behind that is noise, and hard to read.
pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn near(left: f64, right: f64) -> bool {
        (left - right).abs() < 1e-9
    }

    #[test]
    fn the_slowest_of_three_bounds_counts() {
        let links = |source, down, ups: &[f64]| Links {
            source,
            down,
            ups: ups.to_vec(),
        };
        // 8 Mb at 8 Mb/s.
        let second = seconds(MB, 8.0);
        for (links, bound, why) in [
            (
                links(8.0, 80.0, &[80.0; 4]),
                second,
                "the source sends it once",
            ),
            (
                links(80.0, 8.0, &[80.0; 4]),
                second,
                "each node receives it",
            ),
            (
                links(8.0, 80.0, &[2.0; 4]),
                4.0 * 8.0 / 16.0 * second,
                "four copies over 8 + 4 x 2 Mb/s",
            ),
            (
                links(8.0, 8.0, &[8.0]),
                second,
                "one node alone: its uplink is of no use to it",
            ),
            (
                links(100.0, 100.0, &[&[100.0; 14][..], &[25.0; 2]].concat()),
                16.0 * 8.0 / 1550.0 * second,
                "16 copies over 100 + 1450 Mb/s are slower than one over 100",
            ),
        ] {
            assert!(near(links.fluid_bound(MB), bound), "{why}");
        }
    }

    #[test]
    fn a_late_start_moves_the_bound_only_where_it_is_the_slowest() {
        let links = Links {
            source: 8.0,
            down: 80.0,
            ups: vec![80.0; 4],
        };
        let fluid = links.fluid_bound(MB);
        assert!(near(links.bound(MB, 0.0), fluid));
        assert!(
            near(links.bound(MB, 0.5), fluid),
            "0.5 s and a tenth of a second for the last node"
        );
        assert!(near(links.bound(MB, 3.0), 3.0 + seconds(MB, 80.0)));
    }

    #[test]
    fn a_median_is_in_the_middle() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 3.0, 2.0]), Some(2.5));
    }

    #[test]
    fn above_four_fifths_the_machine_was_busy_and_somebody_is_to_blame() {
        assert_eq!(busy(0.8, 0.8), None);
        assert_eq!(busy(0.81, 0.9), Some("own"));
        assert_eq!(busy(0.5, 0.81), Some("others"));
    }

    #[test]
    fn a_line_has_ratios_beside_the_figures() {
        let times = |began, ended, first_byte| Times {
            began,
            ended,
            first_byte: Some(first_byte),
        };
        let mut measured = Measured {
            times: vec![
                times(0.0, 4.0, 0.1),
                times(1.0, 6.0, 0.3),
                times(3.0, 5.0, 0.2),
            ],
            from_own_start: false,
            bound: Some(4.0),
            wanted_bytes: 100,
            sent: Sent {
                blob_bytes: 102,
                requests: [("pings", 3)].into(),
            },
            interface_bytes: 110,
            cpu: 1.0,
            cpu_kernel: 0.25,
            peak_memory_bytes: Some(3 << 20),
            peer_bytes: Some(1 << 29),
            own_share: 0.5,
            machine_share: 0.6,
        };
        let line = measured.json();
        for (key, value) in [
            ("last_s", 6.0),
            ("median_s", 5.0),
            ("first_byte_s", 0.2),
            ("first_byte_max_s", 0.3),
            ("last_ratio", 1.5),
            ("median_ratio", 1.25),
            ("registry_share", 1.02),
            ("interface_share", 1.1),
            ("cpu_s_per_gib_from_peers", 2.0),
            ("cpu_kernel_s", 0.25),
            ("peak_rss_mib", 3.0),
            ("last_start_s", 3.0),
        ] {
            assert_eq!(line[key], json!(value), "{key}");
        }
        assert_eq!(
            (&line["busy"], &line["requests"]),
            (&Value::Null, &json!({"pings": 3}))
        );

        measured.from_own_start = true;
        let line = measured.json();
        assert_eq!(
            (&line["last_s"], &line["median_s"], &line["first_byte_s"]),
            (&json!(5.0), &json!(4.0), &json!(0.2))
        );
    }

    #[test]
    fn medians_are_taken_figure_by_figure() {
        let run = |last, first_byte: Option<f64>| json!({"run": 1, "last_s": last, "first_byte_s": first_byte, "a": "b"});
        let runs = [run(3.0, None), run(1.0, Some(5.0)), run(2.0, Some(7.0))];
        assert_eq!(
            json!(medians(&runs.each_ref())),
            json!({"last_s": 2.0, "first_byte_s": 6.0})
        );
        assert_eq!(medians(&[]), Map::new());
    }
}
