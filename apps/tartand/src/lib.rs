//! The Tartan node agent. It is a library so that tests can run it on a simulated kernel and cluster.

pub mod agent;
pub mod api;
pub mod authorizer;
pub mod cluster;
pub mod config;
pub mod conflist;
mod conntrack;
pub mod containers;
mod credentials;
mod denials;
pub mod event;
mod flows;
mod health;
mod held_ports;
pub mod installation;
pub mod kernel;
mod lookups;
pub mod machine;
pub mod metrics;
mod monitor;
pub mod name_status;
pub mod names;
pub mod node;
pub mod pods;
mod poll;
mod program;
mod proxies;
pub mod query;
pub mod reply;
pub mod routing;
pub mod service;
mod services;
pub mod state;
mod tick_timer;
pub mod tunnel;

pub use program::main;
