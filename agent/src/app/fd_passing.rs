//! Passes open files over a Unix socket (unix(7), `SCM_RIGHTS`). Each travels with one byte of
//! ordinary data, which the caller chooses. A stream socket cannot carry a descriptor without data.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Sends a file descriptor together with `byte`.
pub(super) async fn send(to: &UnixStream, byte: u8, file: BorrowedFd<'_>) -> io::Result<()> {
    let send = || {
        let files = [file];
        let mut control_buffer = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut control_buffer);
        control.push(SendAncillaryMessage::ScmRights(&files));
        sendmsg(
            to,
            &[IoSlice::new(&[byte])],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;
        Ok(())
    };
    to.async_io(Interest::WRITABLE, send).await
}

/// Receives a file descriptor and its byte. Cancel safe.
pub(super) async fn receive(from: &UnixStream) -> io::Result<(u8, OwnedFd)> {
    let receive = || {
        let mut byte = [0];
        let mut control_buffer = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut control_buffer);
        recvmsg(
            from,
            &mut [IoSliceMut::new(&mut byte)],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let file = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        Ok((byte[0], file.ok_or(io::ErrorKind::UnexpectedEof)?))
    };
    from.async_io(Interest::READABLE, receive).await
}
