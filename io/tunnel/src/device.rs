//! The TUN device for IP packets, and the TAP device for Ethernet frames.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use nix::libc::{
    IFF_MULTI_QUEUE, IFF_NO_PI, IFF_TAP, IFF_TUN, IFF_VNET_HDR, O_NONBLOCK, TUN_F_CSUM, TUN_F_TSO4,
    TUN_F_TSO6, TUN_F_USO4, TUN_F_USO6,
};
use tartan_kernel::Rtnl;
use tartan_model::IfName;
use tartan_tunnel::{Moment, Packet};
use tracing::{info, warn};

use crate::{TunnelError, sys};

/// The device node through which TUN and TAP devices are created.
const TUN: &str = "/dev/net/tun";
/// Delay before the next attempt to open a device after a failure.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// The layer of a device's packets: IP for TUN, Ethernet for TAP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layer {
    Ip,
    Ethernet,
}

/// A TUN or TAP device that is recreated if another process deletes it.
#[derive(Debug)]
pub(crate) struct Port {
    layer: Layer,
    /// True if the device is multi-queue, with one queue for each thread.
    is_multi_queue: bool,
    device: Option<Device>,
    /// The time of the next attempt to open the device while it is closed.
    open_at: Moment,
}

/// One non-blocking queue of a TUN or TAP device.
#[derive(Debug)]
pub(crate) struct Device {
    file: File,
    /// True if the device supports UDP segmentation offload (Linux 6.2 and later).
    pub(crate) supports_udp_offload: bool,
}

impl Layer {
    pub(crate) fn device(self) -> IfName {
        match self {
            Layer::Ip => IfName::SLEEVE,
            Layer::Ethernet => IfName::SEGMENT,
        }
    }
}

impl Port {
    pub(crate) fn new(layer: Layer, is_multi_queue: bool, device: Option<Device>, open_at: Moment) -> Port {
        Port { layer, is_multi_queue, device, open_at }
    }

    /// Returns the descriptor to poll for packets, or None while the device is closed.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.device.as_ref().map(|device| device.file.as_fd())
    }

    /// Returns the time at which [`Port::read`] must be called to reopen the device, or None if the device is open.
    pub(crate) fn deadline(&self) -> Option<Moment> {
        self.device.is_none().then_some(self.open_at)
    }

    /// Reads one packet, including its virtio-net header. Returns None if no packet is waiting. Reopens a closed device when
    /// that is due.
    pub(crate) fn read<'a>(&mut self, buffer: &'a mut [u8], now: Moment) -> Option<&'a [u8]> {
        if self.device.is_none() && now >= self.open_at {
            self.open(now);
        }
        match self.device.as_ref()?.read(buffer) {
            Ok(length) => buffer.get(..length),
            Err(error) if error.kind() == ErrorKind::WouldBlock => None,
            Err(error) => {
                warn!("the device {} has disappeared, and will be recreated: {error}", self.layer.device());
                (self.device, self.open_at) = (None, now);
                None
            }
        }
    }

    /// Writes a packet to the device. If the kernel rejects the packet, it is lost, as on any link.
    pub(crate) fn write(&self, packet: &Packet<'_>) {
        if let Some(device) = &self.device {
            let slices: Vec<IoSlice<'_>> = packet.slices().map(IoSlice::new).collect();
            let _ = (&device.file).write_vectored(&slices);
        }
    }

    fn open(&mut self, now: Moment) {
        match Device::open(self.layer, self.is_multi_queue) {
            Ok(device) => {
                info!("opened the device {}", self.layer.device());
                self.device = Some(device);
            }
            Err(error) => {
                warn!("{error}");
                self.open_at = now + REOPEN_DELAY;
            }
        }
    }
}

impl Device {
    /// Opens the device and sets it up, creating it if necessary. The device persists after it is closed.
    pub(crate) fn open(layer: Layer, is_multi_queue: bool) -> Result<Device, TunnelError> {
        let name = layer.device();
        let device = Device::attach(layer, is_multi_queue);
        let device = device.map_err(|source| TunnelError::Device { name: name.clone(), source })?;
        Rtnl::open()?.set_up(&name)?;
        Ok(device)
    }

    fn attach(layer: Layer, is_multi_queue: bool) -> io::Result<Device> {
        let file = OpenOptions::new().read(true).write(true).custom_flags(O_NONBLOCK).open(TUN)?;
        let kind = if layer == Layer::Ip { IFF_TUN } else { IFF_TAP };
        let queues = if is_multi_queue { IFF_MULTI_QUEUE } else { 0 };
        sys::attach(&file, &layer.device(), kind | IFF_NO_PI | IFF_VNET_HDR | queues)?;
        let tcp = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6;
        let supports_udp_offload = sys::set_offload(&file, tcp | TUN_F_USO4 | TUN_F_USO6).is_ok();
        if !supports_udp_offload {
            sys::set_offload(&file, tcp)?;
        }
        sys::persist(&file)?;
        Ok(Device { file, supports_udp_offload })
    }

    fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&self.file).read(buffer)
    }
}
