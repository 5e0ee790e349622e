//! The time from a crash until all members have declared it, by timings and round trip.

use ztransport_gossip::{EventKind, Settings, Time};
use ztransport_sim::membership::{Protection, World};

const MEMBERS: u32 = 5;

/// The probe interval, the maximum probe timeout, and the round trips that they serve, in
/// milliseconds. `ClusterSettings.native` caps the timeout at the interval.
const TIMINGS: [(u32, u32, &[u64]); 5] = [
    (1_000, 500, &[1, 100, 200, 300, 450]),
    (1_000, 950, &[1, 600, 900]),
    (500, 500, &[1, 100, 200, 450]),
    (200, 200, &[1, 40, 100, 180]),
    (100, 100, &[1, 40, 90]),
];

fn seconds_to_detect(settings: &Settings, round_trip_ms: u64, seed: u64) -> f64 {
    let mut world = World::formed(MEMBERS, seed, settings, Protection::Modelled);
    world.network.delay_min = round_trip_ms * 475_000;
    world.network.delay_max = round_trip_ms * 525_000;
    let crashed = Time::ZERO.after_millis(5_000);
    world.run(crashed, |_, _| {});
    world.crash(0);
    let mut detections = Vec::new();
    world.run(crashed.after_millis(30_000), |at, observation| {
        if observation.event.kind == EventKind::Failed {
            assert_eq!(observation.member(), 0, "seed {seed}: a false failure");
            detections.push(at.saturating_since(crashed) as f64 / 1e9);
        }
    });
    assert_eq!(detections.len() as u32, MEMBERS - 1, "seed {seed}");
    detections.into_iter().fold(0.0, f64::max)
}

/// The minimum suspicion timeout is 3 s here, and the maximum 18 s.
#[test]
fn g_56_a_crash_is_detected_in_seconds_if_the_round_trip_is_below_the_probe_timeout() {
    for (probe_interval_ms, probe_timeout_ms_max, round_trips) in TIMINGS {
        let settings = Settings {
            probe_interval_ms,
            probe_timeout_ms_max,
            ..Settings::default()
        };
        let bound = 3.5 + 6.0 * f64::from(probe_interval_ms) / 1e3;
        for &round_trip_ms in round_trips {
            for seed in 1..=5 {
                let seconds = seconds_to_detect(&settings, round_trip_ms, seed);
                assert!(
                    seconds < bound,
                    "seed {seed}: {seconds} s with probes every {probe_interval_ms} ms, \
                     a timeout of {probe_timeout_ms_max} ms and a round trip of {round_trip_ms} ms"
                );
            }
        }
    }
}
