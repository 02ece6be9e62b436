/// A deterministic simulator for Hypha clusters, in the style of FoundationDB (Zhou et al., SIGMOD 2021, section 4).
///
/// The production `NodeCore` has no sockets, clock or randomness of its own, so many nodes can run on one thread
/// against a virtual network, clock and disk. One seed determines a whole run, and every failure can be reproduced.
///
/// `Harness` contains the virtual environment, the simulated clients and the fault injection. `Checkers` contains the
/// invariants and the workloads, and `Scenarios` the runs. `Mutants` tests the checkers by planting bugs in the node.
/// `Cost` is a separate, lighter simulation that measures the gossip layer. See docs/internals/simulator.md.
@main
enum Program {
    static var help: String {
        """
        simulate runs a cluster of Hypha nodes on a virtual network, clock and disk, injects faults, and checks
        the guarantees. The same seed always gives the same run.

        Commands:
        \(TextTable.lines(Command.all.map { [$0.name, $0.summary] }).joined(separator: "\n"))

        Examples:
          simulate partition --nodes 5 --split 2/3 --report run.html
          simulate swarm --report swarm.html
          simulate run random --plan \(Plan.example)
          simulate 18      the same as `simulate run random --seed 18`

        `simulate COMMAND --help` describes a command, and `simulate run --help` gives the grammar of plans.
        Exit status: 0 if all invariants held, 1 if one was violated, 2 for invalid usage.
        """
    }

    static func main() async {
        var words = Terminal.arguments
        let wantsHelp = words.first == "help" || words.contains("--help") || words.contains("-h")
        if words.first == "help" { words.removeFirst() }
        words.removeAll { $0 == "--help" || $0 == "-h" }
        if let first = words.first, UInt64(first) != nil {
            words.insert(contentsOf: ["run", "random", "--seed"], at: 0)
        }
        guard let name = words.first else { return print(help) }
        guard let command = Command.all.first(where: { $0.name == name }) else {
            let names = Command.all.map(\.name).joined(separator: ", ")
            Terminal.printError("simulate: unknown command \"\(name)\". The commands are \(names); see simulate --help")
            Terminal.exit(2)
        }
        if wantsHelp { return print(command.help) }
        var arguments = Arguments(Array(words.dropFirst()))
        do throws(UsageError) {
            if try await !command.run(&arguments) { Terminal.exit(1) }
        } catch {
            Terminal.printError("simulate \(name): \(error.text)\n\(command.usage)\nSee simulate \(name) --help.")
            Terminal.exit(2)
        }
    }
}
