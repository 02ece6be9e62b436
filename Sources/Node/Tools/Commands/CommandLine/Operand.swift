import CLISupport

/// The help entry of one positional argument.
package struct OperandRow {
    /// The placeholder in help, for example `DIR`.
    let placeholder: String
    /// One sentence without its full stop.
    let summary: String
    var isOptional = false
    /// The operand takes all remaining arguments.
    var isList = false

    /// `DIR`, `[DIR]` if it may be left out, or `DIR…` if it may be repeated.
    var usage: String { isOptional ? "[\(placeholder)]" : placeholder + (isList ? "…" : "") }
}

/// A positional argument of a command: its row in the help, and how its text becomes a value.
package struct Operand<Settings> {
    let row: OperandRow
    let store: (_ text: String, inout Settings) throws(BadValue) -> Void
}

extension Operand {
    /// An operand that is used as it is written, such as an id.
    package init(
        _ placeholder: String, _ path: WritableKeyPath<Settings, String>, _ summary: String, isOptional: Bool = false
    ) {
        self.init(placeholder, path, summary, isOptional: isOptional, { $0 })
    }

    /// An operand that `read` parses.
    package init<Value>(
        _ placeholder: String, _ path: WritableKeyPath<Settings, Value>, _ summary: String, isOptional: Bool = false,
        _ read: @escaping (String) throws(BadValue) -> Value
    ) {
        row = OperandRow(placeholder: placeholder, summary: summary, isOptional: isOptional)
        store = { (text, settings) throws(BadValue) in settings[keyPath: path] = try read(text) }
    }

    /// The last operand of a command, with one or more values.
    package static func list(
        _ placeholder: String, _ path: WritableKeyPath<Settings, [String]>, _ summary: String
    ) -> Operand {
        let row = OperandRow(placeholder: placeholder, summary: summary, isList: true)
        return Operand(row: row) { text, settings in settings[keyPath: path].append(text) }
    }
}
