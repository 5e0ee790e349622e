//! The `serve` command: a server that echoes requests and discards one-way messages.

use ztransport_engine::{Batch, Engine};
use ztransport_proto::event::{Body, Event};

use crate::event_loop::EventLoop;
use crate::options::{CLUSTER, Options};

pub(crate) fn run(options: &Options) -> Result<(), String> {
    let mut event_loop = EventLoop::new(options.engine(), CLUSTER, options.tls()?)?;
    let address = event_loop
        .engine
        .listen(event_loop.node, &options.address)
        .map_err(|error| error.to_string())?;
    println!("{{\"address\": \"{address}\"}}");
    loop {
        event_loop.step(&mut echo)?;
    }
}

fn echo(engine: &mut Engine, batch: &Batch) {
    for event in &batch.events {
        match event {
            Event::Request { id, payload, .. } => {
                // This fails only if the reply cannot be delivered, which an echo server ignores.
                let _ = engine.reply(batch.connection, *id, Body::Borrowed(batch.bytes(payload)));
            }
            Event::Send {
                subject, payload, ..
            } => {
                engine.release(batch.connection, *subject, 1, payload.len() as u64);
            }
            _ => {}
        }
    }
}
