//! The macro with which `catalogue` defines the faults.

/// Generates `Fault`, `FaultKind` and the table of `FaultInfo` from one list, so that they
/// cannot disagree.
macro_rules! faults {
    ($(
        $name:literal => $variant:ident {
            $($(#[$attribute:meta])* $parameter:ident: $type:ty,)*
        } with {
            description: $description:literal,
            $($field:ident: $value:expr,)*
        }
    )*) => {
        /// A fault with its parameters. Files give it by its name (`pause`), or with parameters
        /// (`{loss: {percent: 20}}`).
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
        #[serde(rename_all_fields = "kebab-case", deny_unknown_fields)]
        pub enum Fault {$(
            #[doc = $description]
            #[serde(rename = $name)]
            $variant { $($(#[$attribute])* $parameter: $type,)* },
        )*}

        /// A [`Fault`] without its parameters. It is written as the fault's name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum FaultKind {$(
            #[doc = $description]
            #[serde(rename = $name)]
            $variant,
        )*}

        impl Fault {
            pub const fn kind(&self) -> FaultKind {
                match self {
                    $(Self::$variant { .. } => FaultKind::$variant,)*
                }
            }
        }

        impl FaultKind {
            /// Every fault, in the order of the reference.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn info(self) -> &'static FaultInfo {
                match self {$(
                    Self::$variant => &FaultInfo {
                        name: $name,
                        description: $description,
                        $($field: $value,)*
                        ..FaultInfo::EMPTY
                    },
                )*}
            }
        }
    };
}

pub(super) use faults;
