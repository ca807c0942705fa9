//! Fault points: named places in the agent and the CNI plugin where a test can kill the process, to check how the next process
//! recovers.
//!
//! A point can be selected only through the process's environment at startup (`TARTAN_FAULT_POINT=add-recorded`), never by a
//! request, a file or the store. If none is selected, each point costs one comparison.

use std::sync::LazyLock;

use nix::sys::signal::{Signal, raise};

/// The environment variable that selects a fault point.
pub const VARIABLE: &str = "TARTAN_FAULT_POINT";

/// The fault point selected for this process, if any.
static CHOSEN: LazyLock<Option<Point>> =
    LazyLock::new(|| std::env::var(VARIABLE).ok().and_then(|name| Point::from_name(&name)));

macro_rules! points {
    ($($(#[$doc:meta])* $point:ident = $name:literal,)*) => {
        /// A place where the process can be killed.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Point { $($(#[$doc])* $point,)* }

        impl Point {
            /// All fault points, in the order in which an ADD and then a DEL reach them.
            pub const ALL: &[Point] = &[$(Point::$point,)*];

            /// Returns the name that selects this point in [`VARIABLE`].
            pub const fn name(self) -> &'static str {
                match self { $(Point::$point => $name,)* }
            }
        }
    };
}

points! {
    /// The plugin is about to send its request to the agent.
    PluginAsks = "plugin-asks",
    /// The agent has received an ADD, but has recorded nothing yet.
    AddTaken = "add-taken",
    /// The agent has recorded its choices for an ADD, but has not changed the kernel yet.
    AddRecorded = "add-recorded",
    /// The node side of an ADD is configured in the kernel.
    AddHost = "add-host",
    /// Both the node side and the pod side of an ADD are configured in the kernel.
    AddInside = "add-inside",
    /// The ADD is recorded as complete, but the agent has not replied yet.
    AddKept = "add-kept",
    /// The agent has received a DEL, or a GC that removes an interface.
    DelTaken = "del-taken",
    /// The interface is shut down, but its record still exists.
    DelShut = "del-shut",
    /// The interface's record is deleted, but the agent has not replied to the DEL yet.
    DelReleased = "del-released",
    /// The agent has replied to the DEL, but the links may still exist.
    DelAnswered = "del-answered",
    /// The plugin has received the agent's reply, but has not passed it to the runtime yet.
    PluginAnswered = "plugin-answered",
}

impl Point {
    /// Returns the fault point with this name.
    pub fn from_name(name: &str) -> Option<Point> {
        Point::ALL.iter().copied().find(|point| point.name() == name)
    }

    /// Returns the fault point at which this process will be killed, if any.
    pub fn chosen() -> Option<Point> {
        *CHOSEN
    }
}

/// Kills the process with SIGKILL if `point` is the selected fault point.
pub fn reach(point: Point) {
    if *CHOSEN == Some(point) {
        // Cannot fail: the signal is valid, and a process may kill itself.
        let _ = raise(Signal::SIGKILL);
    }
}
