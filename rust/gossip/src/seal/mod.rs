//! Encryption, authentication and replay protection of datagrams.

mod bucket;
mod keyring;
mod window;

pub use bucket::TokenBucket;
pub use keyring::{Cipher, Keyring, Label, Sealing, SenderKey, fingerprint};
pub use window::ReplayWindow;
