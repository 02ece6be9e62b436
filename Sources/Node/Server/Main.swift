import CLISupport
import Commands
import Glibc

/// The entry point. Exit codes: 0 for success, 1 for a run-time failure, 2 for a usage error.
@main struct Hypha {
    static func main() {
        RunCommand.superviseIfRequested()
        do {
            switch try Invocation.parse(Array(CommandLine.arguments.dropFirst()), .current) {
            case .print(let text): printOutput(text)
            case .run(let command): try command.run()
            }
        } catch let code as ExitCode {
            exit(code.value)
        } catch let error as UsageError {
            let help = error.command.isEmpty ? "\(programName) --help" : "\(programName) \(error.command) --help"
            printError("\(error.message)\nsee: \(help)")
            exit(2)
        } catch {
            printError(describe(error))
            exit(1)
        }
    }
}
