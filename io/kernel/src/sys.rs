//! Safe wrappers for the system calls and libc functions that no dependency provides.

use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsRawFd, BorrowedFd};

/// Binds a packet socket to an interface, so that it receives the frames of a protocol, such as `ETH_P_ALL` (packet(7)).
pub(crate) fn bind_packet(socket: BorrowedFd<'_>, interface: u32, protocol: i32) -> io::Result<()> {
    // SAFETY: `sockaddr_ll` contains only integers, so all zeros is a valid value.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = (protocol as u16).to_be();
    address.sll_ifindex = i32::try_from(interface).map_err(|_| io::Error::from_raw_os_error(libc::ENODEV))?;
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the kernel only reads `address`, `length` is its size, and the descriptor is open.
    let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
    if bound == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends a frame on an interface through an unbound packet socket.
pub(crate) fn send_frame(socket: BorrowedFd<'_>, interface: u32, frame: &[u8]) -> io::Result<()> {
    // SAFETY: `sockaddr_ll` contains only integers, so all zeros is a valid value.
    let mut address: libc::sockaddr_ll = unsafe { zeroed() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_ifindex = i32::try_from(interface).map_err(|_| io::Error::from_raw_os_error(libc::ENODEV))?;
    let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
    // SAFETY: the kernel only reads `frame` and `address`, the lengths passed are their sizes, and the descriptor is
    // open.
    let sent = unsafe {
        let address = (&raw const address).cast();
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            libc::MSG_DONTWAIT,
            address,
            length,
        )
    };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Attaches a classic BPF filter to a socket (socket(7), SO_ATTACH_FILTER).
pub(crate) fn attach_filter(socket: BorrowedFd<'_>, filter: &[libc::sock_filter]) -> io::Result<()> {
    let length = u16::try_from(filter.len()).map_err(|_| io::Error::from_raw_os_error(libc::EINVAL))?;
    let program = libc::sock_fprog { len: length, filter: filter.as_ptr().cast_mut() };
    let size = size_of::<libc::sock_fprog>() as libc::socklen_t;
    // SAFETY: the kernel only reads `program` and the `length` instructions that it points to. Both outlive the call.
    let set = unsafe {
        let program = (&raw const program).cast();
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, program, size)
    };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Makes an interface receive an Ethernet multicast group for as long as a packet socket is open (packet(7)).
pub(crate) fn join_group(socket: BorrowedFd<'_>, interface: u32, group: [u8; 6]) -> io::Result<()> {
    let mut request = libc::packet_mreq {
        mr_ifindex: interface.cast_signed(),
        mr_type: libc::PACKET_MR_MULTICAST as u16,
        mr_alen: 6,
        mr_address: [0; 8],
    };
    request.mr_address[..6].copy_from_slice(&group);
    let size = size_of::<libc::packet_mreq>() as libc::socklen_t;
    // SAFETY: the kernel only reads `request`, `size` is its size, and the descriptor is open.
    let set = unsafe {
        let request = (&raw const request).cast();
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, request, size)
    };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets an integer socket option.
pub(crate) fn set_int(socket: BorrowedFd<'_>, level: i32, option: i32, value: i32) -> io::Result<()> {
    let size = size_of::<i32>() as libc::socklen_t;
    // SAFETY: the kernel only reads `value`, `size` is its size, and the descriptor is open.
    let set = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const value).cast(), size) };
    if set == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Waits until the kernel has finished forwarding all packets currently in flight, except those waiting in queues.
/// Takes 5 to 20 ms, or longer on a busy machine.
///
/// Forwarding runs under RCU, and `MEMBARRIER_CMD_GLOBAL` calls `synchronize_rcu` (kernel/sched/membarrier.c). The call
/// does nothing on a single CPU. It is rejected with `nohz_full`, and a pause must then do.
pub(crate) fn wait_rcu_grace_period() {
    // SAFETY: the call takes only integers and accesses no memory of this process.
    if unsafe { libc::syscall(libc::SYS_membarrier, libc::MEMBARRIER_CMD_GLOBAL, 0, 0) } != 0 {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

/// Makes all threads allocate from a single malloc arena (mallopt(3), `M_ARENA_MAX`).
pub(crate) fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes only integers and only affects future allocations.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Returns the allocator's unused memory to the kernel (malloc_trim(3)).
pub(crate) fn trim_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call takes only an integer and touches only the allocator's free memory, under the allocator's locks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Returns the number of messages that a socket has dropped because its receive buffer was full (linux/sock_diag.h).
pub(crate) fn dropped_messages(socket: BorrowedFd<'_>) -> io::Result<u32> {
    const SO_MEMINFO: i32 = 55;
    const SK_MEMINFO_DROPS: usize = 8;
    let mut values = [0_u32; SK_MEMINFO_DROPS + 1];
    let mut size = size_of_val(&values) as libc::socklen_t;
    // SAFETY: The kernel writes at most `size` bytes to `values`, and both outlive the call.
    let read = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut size,
        )
    };
    if read == 0 { Ok(values[SK_MEMINFO_DROPS]) } else { Err(io::Error::last_os_error()) }
}

/// Opens a raw IP socket for any protocol. `nix` knows only the common ones.
pub(crate) fn raw_socket(domain: i32, protocol: u8) -> io::Result<std::os::fd::OwnedFd> {
    // SAFETY: `socket` takes no pointers.
    let fd = unsafe { libc::socket(domain, libc::SOCK_RAW | libc::SOCK_CLOEXEC, protocol.into()) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: The descriptor is new, so nothing else owns it.
    Ok(unsafe { std::os::fd::FromRawFd::from_raw_fd(fd) })
}

/// Returns for each netfilter hook whether its built-in chain in a table of iptables-legacy has rules.
pub(crate) fn legacy_chains_with_rules(family: tartan_model::Family, table: &str) -> io::Result<[bool; 5]> {
    /// `struct ipt_getinfo`, which equals `struct ip6t_getinfo`. A chain's rules lie between its entry and its policy.
    #[repr(C)]
    #[derive(Default)]
    struct Info {
        name: [u8; 32],
        valid_hooks: u32,
        entries: [u32; 5],
        policies: [u32; 5],
        counts: [u32; 2],
    }
    const SO_GET_INFO: i32 = 64;
    let (domain, level) = match family {
        tartan_model::Family::Ipv4 => (libc::AF_INET, libc::SOL_IP),
        tartan_model::Family::Ipv6 => (libc::AF_INET6, libc::SOL_IPV6),
    };
    let socket = raw_socket(domain, libc::IPPROTO_RAW as u8)?;
    let mut info = Info::default();
    info.name.iter_mut().take(31).zip(table.bytes()).for_each(|(slot, byte)| *slot = byte);
    let mut size = size_of::<Info>() as libc::socklen_t;
    // SAFETY: The kernel accesses at most `size` bytes of `info`, which holds only numbers, and both outlive the call.
    if unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, SO_GET_INFO, (&raw mut info).cast(), &raw mut size)
    } != 0
    {
        return Err(io::Error::last_os_error());
    }
    Ok(std::array::from_fn(|hook| {
        info.valid_hooks & 1 << hook != 0 && info.entries.get(hook) != info.policies.get(hook)
    }))
}
