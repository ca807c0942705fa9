//! ioctls for TUN and TAP devices (Documentation/networking/tuntap.rst).

use std::fs::File;
use std::io;
use std::mem::zeroed;
use std::os::fd::AsRawFd;

use nix::libc;
use tartan_model::IfName;

/// Attaches a descriptor of `/dev/net/tun` to the named device, and creates the device if it does not exist.
pub(crate) fn attach(tun: &File, name: &IfName, flags: i32) -> io::Result<()> {
    // SAFETY: an ifreq is plain C data, for which all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { zeroed() };
    // The name is shorter than the field, so it stays NUL-terminated.
    for (to, from) in request.ifr_name.iter_mut().zip(name.as_str().bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    // SAFETY: the kernel reads and writes an ifreq, which lives until the call returns, and the descriptor is open.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })
}

/// Sets the offloads (`TUN_F_*` flags) that the reader of the device can handle.
pub(crate) fn set_offload(tun: &File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: this ioctl takes an integer, not a pointer, and the descriptor is open.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(flags)) })
}

/// Makes the device persist after its last descriptor is closed.
pub(crate) fn persist(tun: &File) -> io::Result<()> {
    let persists: libc::c_ulong = 1;
    // SAFETY: this ioctl takes an integer, not a pointer, and the descriptor is open.
    check(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETPERSIST, persists) })
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
