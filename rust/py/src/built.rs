//! The versions that the extension was built with, for benchmark records.

use pyo3::prelude::*;
use pyo3::types::PyDict;

/// Component names and their versions, which `build.rs` reads from `Cargo.lock` and the compiler.
const BUILT_WITH: [(&str, &str); 6] = [
    ("rustls", env!("BUILT_RUSTLS")),
    ("aws-lc-rs", env!("BUILT_AWS_LC_RS")),
    ("aws-lc-sys", env!("BUILT_AWS_LC_SYS")),
    ("rustc", env!("BUILT_RUSTC")),
    ("profile", env!("BUILT_PROFILE")),
    ("pgo", env!("BUILT_PGO")),
];

/// Why the build is plain, and after a colon the remedy. `scripts/guidance.py` sets the variable.
const WHY_NO_PGO: &str = match option_env!("ZTRANSPORT_WHY_NO_PGO") {
    Some(reason) => reason,
    None => "it is no release build of make or pip: run `make build` or `pip install .`",
};

/// Return the versions of rustls, aws-lc-rs, aws-lc-sys and rustc that built the extension.
///
/// The key ``profile`` is ``"release"`` or ``"debug"``, and ``pgo`` is ``"yes"`` for a
/// profile-guided build, else ``"no"``. Then ``why_no_pgo`` has the cause and the remedy.
#[pyfunction]
pub(crate) fn built_with(py: Python<'_>) -> PyResult<Bound<'_, PyDict>> {
    let found = PyDict::new(py);
    for (name, version) in BUILT_WITH {
        found.set_item(name, version)?;
    }
    if env!("BUILT_PGO") == "no" {
        found.set_item("why_no_pgo", WHY_NO_PGO)?;
    }
    Ok(found)
}
