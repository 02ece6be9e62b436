import CLISupport
import Commands
import Engine
import NodeCore

/// One value of `--limit`, such as `tasks=2000000`.
struct LimitSetting: Equatable {
    let name: String
    let count: Int

    init(_ text: String) throws(BadValue) {
        let (parts, known) = (text.split(separator: "=", maxSplits: 1), Router.standard.declarations.limits)
        guard parts.count == 2, let limit = known.first(where: { $0.name == parts[0] }) else {
            throw BadValue(expected: "NAME=COUNT with one of \(known.map(\.name).sorted().joined(separator: ", "))")
        }
        // A lower limit would have no reserve for operators.
        (name, count) = (limit.name, try Read.integer(16...limit.ceiling)(String(parts[1])))
    }
}
