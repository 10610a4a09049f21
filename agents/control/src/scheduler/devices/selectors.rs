//! Evaluates CEL device selectors and caches the results.
//!
//! The CEL implementation belongs to the API server, so the code that constructs the scheduler
//! passes in a compiler.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{Device, ResourceSlice};
use parking_lot::Mutex;
use serde_json::Value;

use crate::meta;

/// The number of compiled expressions to cache, and the number of expressions whose results each
/// slice caches. A full cache is cleared and refilled.
const MAX_COMPILED_SELECTORS: usize = 256;
const MAX_CACHED_RESULTS: usize = 32;

/// Why a selector cannot be compiled, or cannot be evaluated for a device.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    #[error("this scheduler cannot evaluate device selectors")]
    NoCompiler,
    /// The message of the CEL implementation.
    #[error("{0}")]
    Cel(String),
}

/// Takes a driver name and a device, and returns whether the device is selected.
type Selector = Box<dyn Fn(&str, &Value) -> Result<bool, SelectorError> + Send + Sync>;

/// Compiles selector expressions. It is implemented for every function that turns an expression
/// into a predicate on a driver name and a device.
pub trait CompileSelector: Send + Sync + 'static {
    /// Compiles one expression.
    fn compile(&self, expression: &str) -> Result<Selector, SelectorError>;
}

impl<F, Predicate, CompileError, EvalError> CompileSelector for F
where
    F: Fn(&str) -> Result<Predicate, CompileError> + Send + Sync + 'static,
    Predicate: Fn(&str, &Value) -> Result<bool, EvalError> + Send + Sync + 'static,
    CompileError: Display,
    EvalError: Display,
{
    fn compile(&self, expression: &str) -> Result<Selector, SelectorError> {
        let predicate = self(expression).map_err(cel_error)?;
        Ok(Box::new(move |driver, device| {
            predicate(driver, device).map_err(cel_error)
        }))
    }
}

fn cel_error(error: impl Display) -> SelectorError {
    SelectorError::Cel(error.to_string())
}

/// A bounded cache of values by expression.
struct Memo<T>(Mutex<BTreeMap<String, Arc<T>>>);

impl<T> Default for Memo<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Memo<T> {
    fn get(&self, expression: &str, max_entries: usize, compute: impl FnOnce() -> T) -> Arc<T> {
        let mut cache = self.0.lock();
        if let Some(value) = cache.get(expression) {
            return value.clone();
        }
        if cache.len() >= max_entries {
            cache.clear();
        }
        cache
            .entry(expression.to_owned())
            .or_insert(Arc::new(compute()))
            .clone()
    }
}

impl<T> std::fmt::Debug for Memo<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Memo")
    }
}

/// A ResourceSlice with cached selector results for its devices. An updated slice gets a new
/// instance.
#[derive(Debug)]
pub(super) struct CachedSlice {
    pub(super) object: Arc<ResourceSlice>,
    results: Memo<Vec<Result<bool, SelectorError>>>,
}

impl CachedSlice {
    pub(super) fn new(object: Arc<ResourceSlice>) -> Self {
        Self {
            object,
            results: Memo::default(),
        }
    }

    pub(super) fn devices(&self) -> &[Device] {
        self.object.spec.devices.as_deref().unwrap_or_default()
    }
}

/// A cache of recently compiled expressions.
#[derive(Default)]
pub(super) struct SelectorCache {
    compiler: Option<Box<dyn CompileSelector>>,
    compiled: Memo<Result<Selector, SelectorError>>,
}

impl std::fmt::Debug for SelectorCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SelectorCache").finish_non_exhaustive()
    }
}

impl SelectorCache {
    pub(super) fn new(compiler: impl CompileSelector) -> Self {
        Self {
            compiler: Some(Box::new(compiler)),
            compiled: Memo::default(),
        }
    }

    /// Returns whether an expression selects the device at `index` in a slice.
    pub(super) fn selects(
        &self,
        expression: &str,
        slice: &CachedSlice,
        index: usize,
    ) -> Result<bool, SelectorError> {
        let results = slice.results.get(expression, MAX_CACHED_RESULTS, || {
            let selector = self.compiled.get(expression, MAX_COMPILED_SELECTORS, || {
                let compiler = self.compiler.as_ref().ok_or(SelectorError::NoCompiler)?;
                compiler.compile(expression)
            });
            let evaluate = |device| {
                (*selector).as_ref().map_err(SelectorError::clone)?(
                    &slice.object.spec.driver,
                    &meta::to_json(device),
                )
            };
            slice.devices().iter().map(evaluate).collect()
        });
        results[index].clone()
    }
}
