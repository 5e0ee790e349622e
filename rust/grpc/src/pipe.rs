//! The socket that `h2` believes to have: two buffers in memory.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::READY_BYTES_MAX;

#[derive(Debug, Default)]
pub(crate) struct Ends {
    pub(crate) input: BytesMut,
    /// Whether nothing follows the input.
    pub(crate) has_ended: bool,
    pub(crate) output: BytesMut,
    /// Whether `h2` had more to write than there was room for.
    pub(crate) is_blocked: bool,
}

/// Both ends of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pipe(Arc<Mutex<Ends>>);

impl Pipe {
    pub(crate) fn ends(&self) -> MutexGuard<'_, Ends> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Calls that `h2` has news of, by their ids. Some may be over by now.
#[derive(Debug, Default)]
pub(crate) struct Woken(Mutex<Vec<u32>>);

impl Woken {
    fn ids(&self) -> MutexGuard<'_, Vec<u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note(&self, id: u32) {
        self.ids().push(id);
    }

    /// A waker that notes this call.
    pub(crate) fn waker(self: &Arc<Self>, id: u32) -> Waker {
        Arc::new(CallWaker(id, Arc::clone(self))).into()
    }

    pub(crate) fn take(&self) -> Vec<u32> {
        std::mem::take(&mut self.ids())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ids().is_empty()
    }
}

struct CallWaker(u32, Arc<Woken>);

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        self.1.note(self.0);
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut ends = self.ends();
        if ends.input.is_empty() && !ends.has_ended {
            return Poll::Pending;
        }
        let count = buffer.remaining().min(ends.input.len());
        buffer.put_slice(&ends.input[..count]);
        ends.input.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut ends = self.ends();
        let room = READY_BYTES_MAX.saturating_sub(ends.output.len());
        ends.is_blocked = room == 0;
        if ends.is_blocked {
            return Poll::Pending;
        }
        let count = bytes.len().min(room);
        ends.output.extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
