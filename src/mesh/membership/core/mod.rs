//! The decisions of the membership protocol, as pure code. Time and random numbers are arguments; packets are bytes.

pub mod addresses;
pub mod announced_tags;
pub mod broadcast;
pub mod calls_tag;
pub mod contacts;
pub mod couriers;
pub mod encryption;
pub mod fact;
pub mod joining;
pub mod lifeguard;
pub mod machine;
mod member_id;
pub mod message;
pub mod names;
pub mod needs;
pub mod outcasts;
pub mod packet;
mod proof;
pub mod removal;
pub mod roster;
mod strain;
pub mod tuning;
pub mod twins;
pub mod view;
