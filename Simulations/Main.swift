/// A deterministic simulator for Hypha clusters, in the style of FoundationDB (Zhou et al., SIGMOD 2021, section 4).
///
/// The production `NodeCore` has no sockets, clock or randomness of its own, so many nodes can run on one thread
/// against a virtual network, clock and disk. One seed determines a whole run, and every failure can be reproduced.
///
/// `Harness` contains the virtual environment, the simulated clients and the fault injection. `Checkers` contains the
/// invariants and the workloads, and `Scenarios` the runs. `Mutants` tests the checkers by planting bugs in the node.
/// `Cost` is a separate, lighter simulation that measures the gossip layer. See docs/internals/simulator.md.
@main
enum Command {
    static let usage = """
        simulate: deterministic simulation of Hypha clusters on a virtual network, clock and disk

          simulate list                                  list the scenarios and their invariants
          simulate run <scenario> [--seed N] [--trace]   run one scenario; --trace prints every input and effect
              --plan PLAN       use this fault schedule, as printed for a failure, instead of generating one
          simulate sweep [--seeds N] [--from M]          run the pinned seeds, the scenarios, and N random runs
              --jobs N          number of parallel runs (default: the number of processors)
              --scenario NAME   run only this scenario, with N seeds
              --first           stop at the first violation, and print machine-readable output
          simulate <seed>                                repeat one random run
          simulate hash <scenario> [--seed N]            print only the trace hash
          simulate flips [--count N] [--from M]          flip single bits in data directories and start nodes on them
          simulate cost [--write FILE]                   measure traffic and detection times; see simulate cost --help
          simulate mutants [NAME…] [--seeds N]           build the node with each deliberate bug, and report which
                                                         invariant detects it (about a minute each)

        Options of run and sweep:
          --report FILE.html    write a timeline of the run, or of the first failing run
          --no-shrink           print a failing run without minimizing it first

        Exit status: 0 if all invariants held, 1 if one was violated, 2 for invalid usage.
        """

    static func main() async {
        var arguments = Arguments(Terminal.arguments)
        do throws(UsageError) {
            switch arguments.word() {
            case nil, "help"?, "--help"?, "-h"?: print(usage)
            case "list"?: list()
            case "run"?:
                let scenario = try arguments.scenario()
                let seed = try arguments.number("--seed") ?? 1
                let keep = try arguments.plan("--plan")
                if keep != nil, scenario.init().plan == nil {
                    throw UsageError("\(scenario.name) is scripted and does not accept --plan")
                }
                let runOptions = try RunOptions(&arguments)
                try arguments.end()
                finish(play(scenario, seed, keep, runOptions))
            case "hash"?:
                let scenario = try arguments.scenario()
                let seed = try arguments.number("--seed") ?? 1
                try arguments.end()
                print(String(Outcome.of(scenario, seed: seed).hash, radix: 16))
            case "sweep"?:
                var sweep = Sweep(
                    scenario: try arguments.named("--scenario"),
                    count: try arguments.number("--seeds") ?? 100, from: try arguments.number("--from") ?? 1,
                    jobs: Int(try arguments.number("--jobs") ?? UInt64(Terminal.processors)))
                sweep.shrinks = !arguments.flag("--no-shrink")
                sweep.page = try arguments.text("--report")
                let isFirst = arguments.flag("--first")
                try arguments.end()
                finish(isFirst ? try await sweep.runUntilViolation() : await sweep.run())
            case "flips"?:
                let flips = Flips(
                    count: Int(try arguments.number("--count") ?? 10_000), from: try arguments.number("--from") ?? 1)
                try arguments.end()
                finish(flips.run())
            case "cost"?:
                if arguments.flag("--help") { return print(CostCommand.usage) }
                finish(await (try CostCommand(&arguments)).run())
            case "mutants"?:
                let seeds = try arguments.number("--seeds") ?? 2_000
                let jobs = Int(try arguments.number("--jobs") ?? UInt64(Terminal.processors))
                var names: [String] = []
                while let name = arguments.word() { names.append(name) }
                finish(try runMutants(MutationRun(names: names, seeds: seeds, jobs: jobs)))
            case let word?:
                guard let seed = UInt64(word) else { throw UsageError("unknown command \"\(word)\"") }
                let runOptions = try RunOptions(&arguments)
                try arguments.end()
                finish(play(RandomRun.self, seed, nil, runOptions))
            }
        } catch {
            Terminal.printError("simulate: \(error.text); see simulate --help")
            Terminal.exit(2)
        }
    }

    private static func runMutants(_ runMutants: MutationRun) throws(UsageError) -> Bool {
        do throws(Mutant.Problem) { return try runMutants.run() } catch { throw UsageError(error.text) }
    }

    private static func finish(_ passed: Bool) { if !passed { Terminal.exit(1) } }

    private static func list() {
        for scenario in Scenarios.all {
            print(scenario.name + String(repeating: " ", count: 26 - scenario.name.utf8.count) + scenario.invariant)
        }
    }

    /// The command-line options that control the output of a single run.
    private struct RunOptions {
        let detail: Trace.Detail
        let shrinks: Bool
        let page: String?

        init(_ arguments: inout Arguments) throws(UsageError) {
            detail = arguments.flag("--trace") ? .everything : .none
            shrinks = !arguments.flag("--no-shrink")
            page = try arguments.text("--report")
        }
    }

    private static func play(_ scenario: any Scenario.Type, _ seed: UInt64, _ keep: Plan?, _ runOptions: RunOptions)
        -> Bool
    {
        let outcome = Outcome.of(scenario, seed: seed, keep: keep, detail: runOptions.detail)
        if outcome.violation != nil {
            print(Report.failure(Explanation(outcome, shrinks: runOptions.shrinks)))
        } else {
            print(Report.success(outcome))
        }
        if let page = runOptions.page { Report.write(outcome, to: page) }
        return outcome.violation == nil
    }
}
