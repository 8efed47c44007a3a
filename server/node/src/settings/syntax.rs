//! The special forms of a setting's value.

/// The forms that a setting's value may have beyond those of its type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    Plain,
    /// This word stands for the zero of the type, which has a special meaning. A literal zero is an error.
    ZeroAs(&'static str),
    /// The value is an array in the settings file. A flag or a variable has this separator between the items.
    List(char),
}
