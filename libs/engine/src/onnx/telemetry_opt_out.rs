//! Keeps ONNX Runtime from sending telemetry. Its Linux builds begin to send as soon as they are loaded,
//! unless the environment forbids it. The function that switches telemetry off can only be called afterwards.
#![allow(unsafe_code)]

use std::ffi::CStr;

const SWITCH: &CStr = c"ORT_DISABLE_TELEMETRY";

/// The loader calls this function before `main`, in every program that contains this crate, including tests
/// and examples. Once there are several threads, the environment cannot be changed any more, because one of
/// them may be reading it.
#[used]
#[unsafe(link_section = ".init_array")]
static BEFORE_MAIN: extern "C" fn() = forbid;

/// Sets the variable, unless the user has set it.
extern "C" fn forbid() {
    // SAFETY: The process has one thread, both texts end with a zero, and `getenv` returns such a text or
    // null.
    unsafe {
        let value = libc::getenv(SWITCH.as_ptr());
        if value.is_null() || *value == 0 {
            libc::setenv(SWITCH.as_ptr(), c"1".as_ptr(), 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    const SWITCH: &str = "ORT_DISABLE_TELEMETRY";
    const MARK: &str = "reports are switched by: ";

    #[test]
    #[ignore = "the process that the next test starts"]
    fn reports_what_it_finds() {
        println!("{MARK}{:?}", std::env::var(SWITCH));
    }

    #[test]
    fn a_process_begins_with_reports_forbidden_unless_the_user_has_chosen() {
        for (given, found) in [(None, "1"), (Some(""), "1"), (Some("0"), "0"), (Some("1"), "1")] {
            let mut process = Command::new(std::env::current_exe().unwrap());
            process.args(["--ignored", "--nocapture", "telemetry_opt_out::tests::reports_what_it_finds"]);
            process.env_remove(SWITCH).envs(given.map(|value| (SWITCH, value)));
            let message = String::from_utf8(process.output().unwrap().stdout).unwrap();
            assert!(message.contains(&format!("{MARK}Ok({found:?})")), "given {given:?}: {message}");
        }
    }
}
