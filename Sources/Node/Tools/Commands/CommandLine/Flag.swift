import CLISupport

/// The help entry of one flag.
package struct FlagRow: Equatable {
    /// The name without dashes.
    package let name: String
    /// The value's placeholder in help; empty for a flag without a value.
    let placeholder: String
    /// One sentence without its full stop.
    let summary: String
    /// The default, as a person would write it; empty if there is none.
    let fallback: String
    /// The flag may be repeated, or take comma-separated values.
    var isList = false
    /// The command is refused without a value for the flag.
    var isRequired = false
    /// Help omits the flag, because it is internal.
    var isHidden = false
    /// A `HYPHA_…` variable or a line of a file may give the value, too.
    package let hasVariable: Bool

    /// `HYPHA_MAX_SKEW` for `--max-skew`. The variable of `--node` is the one that the SDKs read.
    package var variable: String {
        name == "node" ? "HYPHA_NODES" : "HYPHA_" + name.uppercased().split(separator: "-").joined(separator: "_")
    }

    /// The summary with its annotations: `Where clients connect; repeatable (default: 127.0.0.1:5000)`.
    var meaning: String {
        summary + (isRequired ? "; required" : "") + (isList ? "; repeatable" : "")
            + (fallback.isEmpty ? "" : " (default: \(fallback))")
    }

    /// The words that the flag takes, if it is a choice.
    var choices: [String] {
        let words = placeholder.split(separator: "|").map { String($0) }
        return words.count > 1 ? words : []
    }

    /// `--http HOST:PORT`, as help and messages show it.
    var usage: String { placeholder.isEmpty ? "--\(name)" : "--\(name) \(placeholder)" }
}

/// One flag of a command: its row in the help, and how its text becomes a value.
package struct Flag<Settings> {
    package let row: FlagRow
    /// Stores one value. The first value of a list replaces the default.
    let store: (_ text: String, _ isFirst: Bool, inout Settings) throws(BadValue) -> Void

    /// This flag, without which the command is refused.
    package var required: Flag {
        var row = row
        row.isRequired = true
        return Flag(row: row, store: store)
    }

    /// A flag with one value.
    package static func value<Value>(
        _ name: String, _ placeholder: String, _ path: WritableKeyPath<Settings, Value>, _ summary: String,
        default fallback: String = "", variable: Bool = true,
        _ read: @escaping (String) throws(BadValue) -> Value
    ) -> Flag {
        let row = FlagRow(
            name: name, placeholder: placeholder, summary: summary, fallback: fallback, hasVariable: variable)
        return Flag(row: row) { (text, _, settings) throws(BadValue) in settings[keyPath: path] = try read(text) }
    }

    /// A flag with a whole number. Help shows the setting's initial value as the default.
    package static func count(
        _ name: String, _ path: WritableKeyPath<Settings, Int>, _ summary: String, _ range: ClosedRange<Int>,
        variable: Bool = true
    ) -> Flag where Settings: Command {
        value(
            name, "COUNT", path, summary, default: "\(Settings()[keyPath: path])", variable: variable,
            Read.integer(range))
    }

    /// A flag that may be given more than once. With `splits`, commas separate values, too.
    package static func list<Value>(
        _ name: String, _ placeholder: String, _ path: WritableKeyPath<Settings, [Value]>, _ summary: String,
        default fallback: String = "", variable: Bool = true, splits: Bool = true,
        _ read: @escaping (String) throws(BadValue) -> Value
    ) -> Flag {
        let row = FlagRow(
            name: name, placeholder: placeholder, summary: summary, fallback: fallback, isList: true,
            hasVariable: variable)
        return Flag(row: row) { (text, isFirst, settings) throws(BadValue) in
            var values: [Value] = isFirst ? [] : settings[keyPath: path]
            let parts = splits ? text.split(separator: ",", omittingEmptySubsequences: false) : [text[...]]
            for part in parts { values.append(try read(trimmed(part))) }
            settings[keyPath: path] = values
        }
    }

    /// A flag without a value. As a variable or in a file it is `true` or `false`.
    package static func toggle(
        _ name: String, _ path: WritableKeyPath<Settings, Bool>, _ summary: String, hidden: Bool = false,
        variable: Bool = true
    ) -> Flag {
        let row = FlagRow(
            name: name, placeholder: "", summary: summary, fallback: "", isHidden: hidden, hasVariable: variable)
        return Flag(row: row) { (text, _, settings) throws(BadValue) in
            switch text {
            case "true", "1", "yes": settings[keyPath: path] = true
            case "false", "0", "no": settings[keyPath: path] = false
            default: throw BadValue(expected: "true or false")
            }
        }
    }
}
