//! The `drive` command, a client with fixed workloads: a closed loop of requests, or one-way
//! messages as fast as flow control allows.

use std::time::Instant;

use bytes::Bytes;
use hdrhistogram::Histogram;
use ztransport_engine::{Batch, DialOptions, Engine, PeerEvent, PeerKey};
use ztransport_proto::event::Event;

use crate::clock::cpu_micros;
use crate::event_loop::EventLoop;
use crate::options::{CLUSTER, Options};
use crate::pattern::{CALL_TIMEOUT, body};

const LATENCY_NANOS_MAX: u64 = 60_000_000_000;

/// The message size and concurrency of a named workload.
struct Workload {
    bytes: usize,
    /// Requests in flight; 0 means one-way messages.
    window: usize,
}

struct Driver {
    work: Workload,
    payload: Bytes,
    sent_at: Vec<Instant>,
    latency: Histogram<u64>,
    count: u64,
    failure: Option<String>,
    peer: Option<PeerKey>,
}

pub(crate) fn run(options: &Options) -> Result<(), String> {
    let work = work(&options.work)?;
    let mut event_loop = EventLoop::new(options.engine(), CLUSTER, options.tls()?)?;
    let connected =
        event_loop
            .engine
            .connect(event_loop.node, &options.address, &DialOptions::POOLED);
    connected.map_err(|error| error.to_string())?;
    let mut driver = Driver::new(work)?;
    while driver.peer.is_none() {
        step(&mut event_loop, &mut driver)?;
    }
    let started = Instant::now();
    let cpu_started = cpu_micros();
    while started.elapsed().as_secs_f64() < options.seconds {
        step(&mut event_loop, &mut driver)?;
    }
    print(
        &driver,
        started.elapsed().as_secs_f64(),
        cpu_micros() - cpu_started,
    );
    Ok(())
}

fn step(event_loop: &mut EventLoop, driver: &mut Driver) -> Result<(), String> {
    event_loop.step(&mut |engine, batch| driver.handle_batch(engine, batch))?;
    driver.failure.take().map_or(Ok(()), Err)
}

fn work(name: &str) -> Result<Workload, String> {
    let (bytes, window) = match name {
        "ping" => (128, 1),
        "calls64" => (128, 64),
        "oneway128" => (128, 0),
        "bulk64k" => (64 * 1024, 0),
        "bulk1m" => (1024 * 1024, 0),
        _ => {
            return Err(format!(
                "there is no work {name}: ping, calls64, oneway128, bulk64k, bulk1m"
            ));
        }
    };
    Ok(Workload { bytes, window })
}

impl Driver {
    fn new(work: Workload) -> Result<Driver, String> {
        let latency = Histogram::new_with_bounds(1, LATENCY_NANOS_MAX, 3);
        Ok(Driver {
            payload: vec![b'x'; work.bytes].into(),
            sent_at: vec![Instant::now(); work.window],
            latency: latency.map_err(|error| error.to_string())?,
            count: 0,
            failure: None,
            peer: None,
            work,
        })
    }

    fn handle_batch(&mut self, engine: &mut Engine, batch: &Batch) {
        for peer_event in &batch.peer_events {
            match peer_event {
                PeerEvent::Up => self.begin(engine, batch.peer),
                PeerEvent::ConnectFailed { error, .. } | PeerEvent::Failed { error, .. } => {
                    self.failure = Some(error.to_string());
                }
                PeerEvent::Down { .. } => self.failure = Some("the server went away".to_owned()),
                _ => {}
            }
        }
        for event in &batch.events {
            match event {
                Event::Reply { token, .. } => self.replied(engine, *token),
                Event::SubjectCredit { .. } => self.send_all(engine),
                Event::Fault { code, .. } => self.failure = Some(code.to_string()),
                Event::Expired { .. } => self.failure = Some("a call expired".to_owned()),
                _ => {}
            }
        }
    }

    fn begin(&mut self, engine: &mut Engine, peer: PeerKey) {
        self.peer = Some(peer);
        for token in 0..self.work.window {
            self.call(engine, token as u64);
        }
        if self.work.window == 0 {
            self.send_all(engine);
        }
    }

    fn call(&mut self, engine: &mut Engine, token: u64) {
        let Some(peer) = self.peer else { return };
        self.sent_at[token as usize] = Instant::now();
        let body = body(&self.payload);
        if let Err(refusal) = engine.request(peer, "echo", body, Some(CALL_TIMEOUT), &[], token) {
            self.failure = Some(format!("{refusal:?}"));
        }
    }

    fn replied(&mut self, engine: &mut Engine, token: u64) {
        let nanos = self.sent_at[token as usize].elapsed().as_nanos() as u64;
        self.latency.saturating_record(nanos);
        self.count += 1;
        self.call(engine, token);
    }

    fn send_all(&mut self, engine: &mut Engine) {
        let Some(peer) = self.peer else { return };
        while engine.send(peer, "log", body(&self.payload), &[]).is_ok() {
            self.count += 1;
        }
    }
}

fn print(driver: &Driver, seconds: f64, cpu_us: i64) {
    let bytes = driver.count * driver.work.bytes as u64;
    let micros = |quantile| driver.latency.value_at_quantile(quantile) as f64 / 1e3;
    println!(
        "{{\"count\": {}, \"bytes\": {bytes}, \"seconds\": {seconds:.6}, \"cpu_us\": {cpu_us}, \
         \"p50_us\": {:.1}, \"p99_us\": {:.1}}}",
        driver.count,
        micros(0.5),
        micros(0.99),
    );
}
