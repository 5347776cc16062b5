//! Provides a locale for ONNX Runtime. Its text operators require `en_US.UTF-8`, which slim images lack, but
//! use only its letters and their cases. Those of `C.UTF-8` are the same.
#![allow(unsafe_code)]

use std::ffi::{CStr, OsString};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::{env, fs, io};

const REQUIRED_LOCALE: &CStr = c"en_US.UTF-8";
/// Folders of glibc's own `C.UTF-8`, in Debian and its relatives and in other distributions.
const FALLBACK_LOCALE_DIRS: [&str; 4] =
    ["/usr/lib/locale/C.utf8", "/usr/lib/locale/C.UTF-8", "/usr/lib64/locale/C.utf8", "/lib/locale/C.utf8"];
/// Environment variable with additional folders in which glibc searches for locales.
const SEARCH_PATH: &str = "LOCPATH";

/// Makes `en_US.UTF-8` available, if necessary through a link in `folder`. An error matters only to models
/// that need the locale. Must be called while the process has one thread.
pub fn ensure(folder: &Path) -> io::Result<()> {
    if is_locale_available() {
        return Ok(());
    }
    let fallback = FALLBACK_LOCALE_DIRS.iter().find(|dir| Path::new(dir).join("LC_CTYPE").is_file());
    let fallback = fallback.ok_or_else(|| io::Error::other("C.UTF-8 is missing as well"))?;
    fs::create_dir_all(folder)?;
    let link = folder.join(REQUIRED_LOCALE.to_string_lossy().as_ref());
    if !link.exists() {
        // The link may be broken, if it comes from another system.
        let _ = fs::remove_file(&link);
        symlink(fallback, &link)?;
    }
    let mut path = OsString::from(folder);
    if let Some(before) = env::var_os(SEARCH_PATH) {
        path.push(":");
        path.push(before);
    }
    // SAFETY: No other thread runs yet that could read the environment at the same time.
    unsafe { env::set_var(SEARCH_PATH, path) };
    if is_locale_available() {
        Ok(())
    } else {
        Err(io::Error::other(format!("{fallback} cannot replace it")))
    }
}

/// Asks for all categories of the locale, as the runtime does.
fn is_locale_available() -> bool {
    // SAFETY: The name ends with a zero, there is no base locale to take over, and the new locale is freed.
    unsafe {
        let locale = libc::newlocale(libc::LC_ALL_MASK, REQUIRED_LOCALE.as_ptr(), std::ptr::null_mut());
        if locale.is_null() {
            return false;
        }
        libc::freelocale(locale);
    }
    true
}
