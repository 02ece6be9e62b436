import HyphaClient
import CLISupport

/// A subcommand of the program. Its properties are its settings.
package protocol Command: SendableMetatype {
    /// Every setting at its default.
    init()
    /// The command in the help: name, purpose, examples.
    static var page: HelpPage { get }
    /// Every flag, in the order of the help.
    static var flags: [Flag<Self>] { get }
    /// The positional arguments, in order.
    static var operands: [Operand<Self>] { get }
    /// Fills the settings from the arguments after the command's name, and from variables and files.
    static func read(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> Self
    /// Refuses settings that contradict each other.
    func check() throws(UsageError)
    /// Runs the command. The program exits with 0 if it returns.
    func run() throws
}

extension Command {
    package static var flags: [Flag<Self>] { [] }
    package static var operands: [Operand<Self>] { [] }
    package func check() throws(UsageError) {}

    package static func read(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> Self {
        try ArgumentReader(for: Self.self, arguments, environment: process.environment).settings()
    }

    /// The error for a mistake in how this command was called.
    package static func usageError(_ message: String) -> UsageError { UsageError(message, command: page.name) }

    /// Refuses a command line that has more than one of some alternatives, or none although one is required.
    ///
    /// - Parameter alternatives: The name of each operand or flag, and whether it is given.
    static func checkOne(of alternatives: KeyValuePairs<String, Bool>, isRequired: Bool = false) throws(UsageError) {
        let given = alternatives.filter { $0.value }.map { $0.key }
        guard given.count <= 1 else { throw usageError("\(given.joined(separator: " and ")) cannot be used together") }
        guard given.isEmpty, isRequired else { return }
        throw usageError("\(alternatives.map { $0.key }.joined(separator: " or ")) is missing")
    }

    /// Parses an operand that names a node.
    static func node(_ text: String) throws(UsageError) -> NodeURL {
        do throws(BadValue) { return try NodeURL.read(text) } catch {
            throw usageError("\(text) is not a node URL: expected \(error.expected)")
        }
    }

    static var allRows: [FlagRow] { flags.map(\.row) }
    /// The flags that help shows.
    static var rows: [FlagRow] { allRows.filter { !$0.isHidden } }
    static var operandRows: [OperandRow] { operands.map(\.row) }

    /// The usage line of the help.
    static var synopsis: String { page.synopsis(rows, operands: operandRows) }
    package static var help: String { page.text(rows, operands: operandRows) }
}

/// A command that runs in a task while the main thread waits.
///
/// The program's entry point is synchronous, so that `hypha serve` starts no threads for Swift concurrency.
protocol AsyncCommand: Command, Sendable {
    func execute() async throws
}

extension AsyncCommand {
    func run() throws {
        do { try blockingWait { try await execute() } } catch { throw Commands.advise(on: error, of: Self.page) }
    }
}

/// Ends the program with this code and no message. The command has already printed its result.
package struct ExitCode: Error {
    package static let failure = ExitCode(1)

    package let value: Int32

    package init(_ value: Int32) { self.value = value }
}

/// An invalid command line. The program exits with code 2.
package struct UsageError: Error, Equatable {
    /// Describes the mistake and names the flag, variable or line.
    package let message: String
    /// The command whose help explains more, for example `serve`; empty for the help of the program.
    package let command: String

    package init(_ message: String, command: String = "") { (self.message, self.command) = (message, command) }
}
