import CLISupport

/// One value of a flag, with its source for error messages.
package struct Given: Equatable {
    package let text: String
    /// `--http`, `HYPHA_HTTP` or `node.conf:3: http`.
    package let origin: String
}

/// Fills the settings of a command. A flag overrides a variable, a variable overrides a line of the file, and that
/// overrides the default.
///
/// It is not generic, or the compiler would make a copy of it for each command.
package struct ArgumentReader {
    private let command: String
    private let rows: [FlagRow]
    private let operands: [OperandRow]
    /// Values by flag name, each from the source with the highest precedence.
    private var given: [String: [Given]] = [:]
    /// The positional arguments, in order.
    private var words: [String] = []
    /// The arguments after `--` that are not operands. A command that accepts them must empty this list before it calls
    /// `settings`, which refuses any that remain.
    package var rest: [String] = []

    package init(for type: any Command.Type, _ arguments: [String], environment: [String: String]) throws(UsageError) {
        (command, rows, operands) = (type.page.name, type.allRows, type.operandRows)
        try read(arguments: arguments)
        read(environment: environment)
    }

    private func fail(_ message: String) -> UsageError { UsageError(message, command: command) }

    private func fail(_ error: BadValue, in value: Given) -> UsageError {
        let hint = error.nearest.map { "; did you mean '\($0)'?" } ?? ""
        return fail("\(value.origin): expected \(error.expected), not '\(value.text)'\(hint)")
    }

    /// Whether an argument is written like a flag. A negative number is an operand, and so is `-`.
    static func isFlag(_ argument: String) -> Bool {
        argument.hasPrefix("-") && argument.dropFirst().first?.isNumber == false
    }

    private var takesOperand: Bool { words.count < operands.count || operands.last?.isList == true }

    /// Reads operands, `--name value`, `--name=value` and flags without a value. There are no flags after `--`.
    private mutating func read(arguments: [String]) throws(UsageError) {
        var index = 0
        while index < arguments.count {
            let argument = arguments[index]
            index += 1
            if argument == "--" {
                rest = Array(arguments[index...])
                while takesOperand, !rest.isEmpty { words.append(rest.removeFirst()) }
                return
            }
            guard Self.isFlag(argument) else {
                if takesOperand {
                    words.append(argument)
                    continue
                }
                let hint = operands.isEmpty ? "every setting is a flag, for example \(example)" : "usage: \(usage)"
                throw fail("unexpected argument '\(argument)'; \(hint)")
            }
            let parts = argument.split(separator: "=", maxSplits: 1, omittingEmptySubsequences: false)
            let row = try row(forFlag: String(parts[0]))
            if parts.count == 2 {
                try append(String(parts[1]), to: row)
            } else if row.placeholder.isEmpty {
                try append("true", to: row)
            } else {
                guard index < arguments.count, !arguments[index].hasPrefix("--") else {
                    throw fail("--\(row.name) needs a value: \(row.usage)")
                }
                try append(arguments[index], to: row)
                index += 1
            }
        }
    }

    /// Reads the `HYPHA_…` variables of the flags that were not given. An empty variable counts as not set.
    private mutating func read(environment: [String: String]) {
        for row in rows where row.hasVariable && given[row.name] == nil {
            guard let text = environment[row.variable], !text.isEmpty else { continue }
            given[row.name] = [Given(text: text, origin: row.variable)]
        }
    }

    /// Reads `key = value` lines. `#` starts a comment at the start of a line or after a blank.
    package mutating func read(file text: String, path: String) throws(UsageError) {
        var lines: [String: Int] = [:]
        let stronger = Set(given.keys)
        // A carriage return and a newline are one Character, so lines are split as bytes.
        for (index, raw) in text.utf8.split(separator: UInt8(ascii: "\n"), omittingEmptySubsequences: false)
            .enumerated()
        {
            let line = trimmed(withoutComment(Substring(raw)))
            if line.isEmpty { continue }
            let place = "\(path):\(index + 1)"
            guard let equals = line.firstIndex(of: "=") else {
                throw fail("\(place): expected 'key = value', not '\(line)'")
            }
            let key = trimmed(line[..<equals])
            let value = trimmed(line[line.index(after: equals)...])
            guard let row = rows.first(where: { $0.name == key && $0.hasVariable }), key != "config" else {
                let known = rows.filter { $0.hasVariable && $0.name != "config" }.map(\.name)
                let hint = nearest(to: key, in: known).map { "; did you mean '\($0)'?" }
                throw fail(
                    "\(place): unknown key '\(key)'" + (hint ?? "; the keys are \(known.joined(separator: ", "))"))
            }
            if let earlier = lines[key], !row.isList {
                throw fail("\(place): '\(key)' was already set in line \(earlier)")
            }
            lines[key] = index + 1
            if stronger.contains(key) { continue }
            given[key, default: []].append(Given(text: value, origin: "\(place): \(key)"))
        }
    }

    /// The flags whose values differ from those in another reader.
    package func changes(since other: Self) -> [String] {
        rows.map(\.name).filter { given[$0]?.map(\.text) != other.given[$0]?.map(\.text) }
    }

    /// The last value given for a flag so far.
    package func text(of name: String) -> Given? { given[name]?.last }

    /// Parses every value and checks that the settings are consistent.
    ///
    /// The attributes shorten the build: without them, this function is compiled once for each command.
    @_semantics("optimize.sil.specialize.generic.never") @inline(never)
    package func settings<Settings: Command>() throws(UsageError) -> Settings {
        guard rest.isEmpty else { throw fail("unexpected arguments after '--': \(rest.joined(separator: " "))") }
        var settings = Settings()
        for (index, operand) in Settings.operands.enumerated() {
            if index >= words.count, operand.row.isOptional { break }
            let texts = words.dropFirst(index).prefix(operand.row.isList ? words.count : 1)
            guard !texts.isEmpty, !texts.contains("") else {
                throw fail("\(operand.row.placeholder) is missing; usage: \(usage)")
            }
            for text in texts {
                do throws(BadValue) { try operand.store(text, &settings) } catch {
                    throw fail(error, in: Given(text: text, origin: operand.row.placeholder))
                }
            }
        }
        for flag in Settings.flags {
            for (index, value) in (given[flag.row.name] ?? []).enumerated() {
                do throws(BadValue) { try flag.store(value.text, index == 0, &settings) } catch {
                    throw fail(error, in: value)
                }
            }
        }
        if let missing = rows.first(where: { $0.isRequired && given[$0.name] == nil }) {
            let alternative = missing.hasVariable ? ", or set \(missing.variable)" : ""
            throw fail("--\(missing.name) is missing; add \(missing.usage)\(alternative)")
        }
        try settings.check()
        return settings
    }

    private mutating func append(_ text: String, to row: FlagRow) throws(UsageError) {
        if !row.isList, let earlier = given[row.name]?.last, earlier.text != text {
            throw fail("--\(row.name) is given twice, but takes one value; choose '\(earlier.text)' or '\(text)'")
        }
        given[row.name, default: []].append(Given(text: text, origin: "--\(row.name)"))
    }

    /// Flags that are easily confused: `--limit` shortens a list, and `--last` is where a chat's messages start.
    private static let synonyms = ["--limit": "--last", "--last": "--limit"]

    private func row(forFlag text: String) throws(UsageError) -> FlagRow {
        if text.hasPrefix("--"), let row = rows.first(where: { $0.name == text.dropFirst(2) }) { return row }
        let known = rows.filter { !$0.isHidden }.map { "--\($0.name)" }
        let dashes = text.prefix { $0 == "-" }.count
        let synonym = known.first { $0 == Self.synonyms[text] }
        let hint = (synonym ?? nearest(to: "--" + text.dropFirst(dashes), in: known)).map { "; did you mean \($0)?" }
        throw fail(
            "\(text) is not a flag of hypha \(command)"
                + (hint ?? (known.isEmpty ? "; it takes none" : "; the flags are \(known.joined(separator: " "))")))
    }

    private var usage: String { "hypha \(command) " + operands.map(\.usage).joined(separator: " ") }

    private var example: String { rows.first { !$0.isHidden }?.usage ?? "--help" }

    private func withoutComment(_ line: Substring) -> Substring {
        var previous: Character = " "
        for index in line.indices {
            if line[index] == "#", previous == " " || previous == "\t" { return line[..<index] }
            previous = line[index]
        }
        return line
    }
}
