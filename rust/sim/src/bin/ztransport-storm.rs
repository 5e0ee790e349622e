//! `ztransport-storm`: deterministic simulation of clusters that run the production engine.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use lexopt::prelude::*;
use ztransport_sim::transport::Campaign;

const HELP: &str = "\
ztransport-storm: deterministic simulation of clusters under random faults,
one run per core

  --seed=N     first seed (default: the record's next, or 1)
  --seeds=N    number of seeds (default: 1)
  --minutes=N  run for this many minutes instead
  --seconds=N  virtual seconds of faults per run (default: 20)
  --record=F   resume and update this record
  --keep-going do not stop at the first invariant violation
  --table      only print the record's coverage of invariants and faults
  --diary      print the trace of events";

struct Options {
    seed: Option<u64>,
    seeds: u64,
    minutes: Option<f64>,
    seconds: u64,
    record: Option<PathBuf>,
    keeps_going: bool,
    prints_trace: bool,
    table: bool,
}

fn main() {
    match parse().map_err(|error| error.to_string()) {
        Ok(None) => println!("{HELP}"),
        Ok(Some(options)) => match run(&options) {
            Ok(0) => {}
            Ok(_) => std::process::exit(1),
            Err(text) => fail(&text),
        },
        Err(text) => fail(&text),
    }
}

fn fail(text: &str) {
    eprintln!("ztransport-storm: {text}");
    std::process::exit(2);
}

fn parse() -> Result<Option<Options>, lexopt::Error> {
    let mut parser = lexopt::Parser::from_env();
    let mut options = Options {
        seed: None,
        seeds: 1,
        minutes: None,
        seconds: 20,
        record: None,
        keeps_going: false,
        prints_trace: false,
        table: false,
    };
    while let Some(argument) = parser.next()? {
        match argument {
            Long("seed") => options.seed = Some(parser.value()?.parse()?),
            Long("seeds") => options.seeds = parser.value()?.parse()?,
            Long("minutes") => options.minutes = Some(parser.value()?.parse()?),
            Long("seconds") => options.seconds = parser.value()?.parse()?,
            Long("record") => options.record = Some(parser.value()?.into()),
            Long("keep-going") => options.keeps_going = true,
            Long("table") => options.table = true,
            Long("diary") => options.prints_trace = true,
            Long("help") => return Ok(None),
            other => return Err(other.unexpected()),
        }
    }
    Ok(Some(options))
}

/// Runs the simulations, and returns how many of them violated an invariant.
fn run(options: &Options) -> Result<usize, String> {
    let record = options.record.as_deref();
    let mut campaign = record.map_or_else(|| Ok(Campaign::default()), Campaign::read)?;
    if options.table {
        print!("{}", campaign.table());
        return Ok(0);
    }
    campaign.next_seed = options.seed.unwrap_or(campaign.next_seed.max(1));
    let began = Instant::now();
    let limit = options
        .minutes
        .map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    let (violations, mut written) = (AtomicUsize::new(0), Ok(()));
    let may_begin = |started| {
        (options.keeps_going || violations.load(Ordering::Relaxed) == 0)
            && limit.map_or(started < options.seeds, |limit| began.elapsed() < limit)
    };
    campaign.run(options.seconds, may_begin, |campaign, seed, report| {
        if options.prints_trace {
            report
                .checker
                .trace
                .iter()
                .for_each(|line| println!("{line}"));
            println!("trace {:016x}", report.trace);
        }
        if let Some(text) = &report.checker.violation {
            violations.fetch_add(1, Ordering::Relaxed);
            eprintln!(
                "{}",
                Campaign::describe_violation(seed, options.seconds, text)
            );
        }
        written = record.map_or(Ok(()), |path| campaign.write(path));
    });
    written?;
    println!("{:#}", campaign.to_json());
    Ok(violations.into_inner())
}
