//! Decodes arbitrary bytes as the body of HELLO. Any HELLO that is accepted must have valid limits.
#![no_main]

use libfuzzer_sys::fuzz_target;
use ztransport_proto::hello::{Hello, VERSION};
use ztransport_proto::limits::{MESSAGE_BYTES_INITIAL, NAME_BYTES_MAX};

fuzz_target!(|body: &[u8]| {
    let Ok(hello) = Hello::decode(body) else {
        return;
    };
    assert!((hello.version_min..=hello.version).contains(&VERSION));
    assert!(hello.message_bytes_max >= MESSAGE_BYTES_INITIAL);
    assert!(hello.shares().flow() >= u64::from(hello.message_bytes_max));
    for name in [&hello.cluster, &hello.node_id, &hello.advertise] {
        assert!(name.len() <= NAME_BYTES_MAX);
    }
});
