//! `starling bench` and `starling pretrain`, and the mesh of local processes that benchmarks share with the demo.

pub mod benchmarks;
pub mod demo_agent;
pub mod local_mesh;
pub mod pretrain;
