//! The in-memory transport on which `h2` runs, and the wakers of its calls.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use ztransport_proto::buffer::IDLE_BYTES;

use crate::limits::READY_BYTES_MAX;

#[derive(Debug, Default)]
pub(crate) struct Buffers {
    pub(crate) input: BytesMut,
    /// Whether the socket has reached end of file after `input`.
    pub(crate) has_ended: bool,
    pub(crate) output: BytesMut,
    /// Whether `h2`'s last attempt to write found the buffer `output` full, so that it has more to
    /// write.
    pub(crate) is_blocked: bool,
}

impl Buffers {
    /// Takes all output. A large one takes its allocation along, so that no connection keeps it.
    pub(crate) fn take_output(&mut self) -> BytesMut {
        match self.output.len() > IDLE_BYTES {
            true => std::mem::take(&mut self.output),
            false => self.output.split(),
        }
    }
}

/// An in-memory socket. `h2` holds one handle, and the codec another to supply input and take
/// output.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pipe(Arc<Mutex<Buffers>>);

impl Pipe {
    pub(crate) fn buffers(&self) -> MutexGuard<'_, Buffers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The stream ids of calls that `h2` has woken. Some of them may have ended since.
#[derive(Debug, Default)]
pub(crate) struct Woken(Mutex<Vec<u32>>);

impl Woken {
    fn ids(&self) -> MutexGuard<'_, Vec<u32>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn push(&self, id: u32) {
        self.ids().push(id);
    }

    /// Creates a waker that adds the stream `id` to this list of woken calls.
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
        self.1.push(self.0);
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffers = self.buffers();
        if buffers.input.is_empty() && !buffers.has_ended {
            return Poll::Pending;
        }
        let count = buffer.remaining().min(buffers.input.len());
        buffer.put_slice(&buffers.input[..count]);
        buffers.input.advance(count);
        // Free a large buffer. After `advance`, only `try_reclaim` shows its whole capacity.
        if buffers.input.is_empty() && buffers.input.try_reclaim(IDLE_BYTES + 1) {
            buffers.input = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffers = self.buffers();
        let space = READY_BYTES_MAX.saturating_sub(buffers.output.len());
        buffers.is_blocked = space == 0;
        if buffers.is_blocked {
            return Poll::Pending;
        }
        let count = bytes.len().min(space);
        buffers.output.extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
