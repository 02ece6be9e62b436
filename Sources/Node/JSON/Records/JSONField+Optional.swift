extension JSONField {
    /// A flag, which is left out while it is false.
    package static func flag(_ name: String, _ path: Path<Bool>) -> Self {
        field(name, path, .bool).omitting(json: "false")
    }

    /// A value that is left out while it is nil.
    @inlinable package static func ifSet<Value>(
        _ name: String, _ path: Path<Value?>, _ type: JSONType<Value>, _ about: String = ""
    ) -> Self {
        field(name, path, .nullable(type), about).omittingNull
    }
}

extension Either where Second == [First] {
    /// The elements of a field that takes one value or a list.
    package var all: [First] {
        switch self {
        case .first(let one): [one]
        case .second(let list): list
        }
    }
}
