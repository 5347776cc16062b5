//! Starts and stops inference.

mod hand_over;
