//! Shared configuration, its history, canaries and rollouts.
