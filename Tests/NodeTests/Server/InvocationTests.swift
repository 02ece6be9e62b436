import CLISupport
@testable import Engine
import Foundation
import JSON
import HyphaClient
import Testing

@testable import Server
@testable import Commands

private func parse(_ arguments: [String], _ environment: [String: String] = [:]) throws(UsageError) -> Invocation {
    var process = ProcessEnvironment()
    process.environment = environment
    return try Invocation.parse(arguments, process)
}

private func parse(_ line: String, _ environment: [String: String] = [:]) throws(UsageError) -> Invocation {
    try parse(line.split(separator: " ").map(String.init), environment)
}

/// The command of a line, with its settings.
private func read<C: Command>(_ type: C.Type, _ line: String, _ environment: [String: String] = [:]) throws -> C {
    guard case .run(let command as C) = try parse(line, environment) else { throw Problem("\(line) is no \(type)") }
    return command
}

private func printed(_ line: String) -> String? {
    guard case .print(let text) = try? parse(line) else { return nil }
    return text
}

private func refusal(_ line: String, _ environment: [String: String] = [:]) -> UsageError? {
    do throws(UsageError) {
        _ = try parse(line, environment)
        return nil
    } catch {
        return error
    }
}

@Suite("The command line")
struct InvocationTests {
    @Test("Each command has help with its flags, their variables and an example; lines fit 120 columns")
    func help() throws {
        for page in Invocation.commands.map({ $0.page }) {
            let text = try #require(printed("\(page.name) --help"))
            #expect(text.hasPrefix(page.summary))
            #expect(text.contains("usage: hypha \(page.name) ") || text.contains("usage: hypha \(page.name)\n"))
            #expect(text.contains("\nexamples:\n  hypha \(page.name)"))
            #expect(text.split(separator: "\n").allSatisfy { $0.count <= 120 })
            #expect(printed("help \(page.name)") == text && printed("\(page.name) -h") == text)
            #expect(try #require(printed("--help")).contains("\n  \(page.firstWord) "))
        }
        let serve = try #require(printed("serve --help"))
        for flag in ServeCommand.flags where !flag.row.isHidden {
            #expect(serve.contains("\n  \(flag.row.usage) "))
            #expect(serve.contains(" \(flag.row.variable) ") == flag.row.hasVariable)
        }
        #expect(!serve.contains("obey-stdin"))
        #expect(printed("--version") == "hypha \(Release.version)\n")
    }

    @Test("The program's help and the manual page list each command once, under the heading of its group")
    func groups() throws {
        let (help, man) = (try #require(printed("--help")), ManPage.text(Invocation.groups, version: "1"))
        for group in Invocation.groups {
            let first = try #require(group.commands.first).page
            #expect(help.contains("\n\n\(group.title):\n  "))
            #expect(
                man.contains("\(group.title.uppercased())\"\n.SS \"hypha \(first.name.replacing("-", with: "\\-"))"))
        }
        for noun in Invocation.grammar.nouns {
            #expect(help.contains("\(noun.summary)\n") && help.contains("  \(noun.verbs.joined(separator: " "))\n"))
        }
        #expect(Set(Invocation.commands.map { $0.page.name }).count == Invocation.commands.count)
    }

    @Test("The flag column is aligned regardless of the flags' lengths")
    func alignment() throws {
        let lines = try #require(printed("event publish --help")).split(separator: "\n").filter { $0.hasPrefix("  --") }
        let columns = zip(lines, EventPublishCommand.flags).map { line, flag in
            line.range(of: flag.row.summary).map { line.distance(from: line.startIndex, to: $0.lowerBound) }
        }
        #expect(
            lines.count == EventPublishCommand.flags.count && Set(columns).count == 1 && columns.first != .some(nil))
    }

    @Test("The message for an unknown command names the nearest one, or lists all")
    func unknown() {
        #expect(refusal("sreve")?.message == "'sreve' is not a command; did you mean serve?")
        #expect(refusal("evnts --limit 1")?.message == "'evnts' is not a command; did you mean events?")
        #expect(refusal("xyzzy")?.message.contains("the commands are signal, agent, chat, serve, init") == true)
        #expect(refusal("")?.message.hasPrefix("a command is missing") == true)
        #expect(refusal("bench fan")?.message == "'fan' is not a verb of hypha bench; did you mean fanout?")
        #expect(refusal("members --jsn")?.command == "member list")
    }

    @Test("A variable that resembles a setting is refused, and those of other programs are not")
    func variables() {
        for line in ["serve", "members"] {
            let message = refusal(line, ["HYPHA_JION": "a:1"])?.message
            #expect(message?.hasPrefix("the variable HYPHA_JION is unknown; did you mean HYPHA_JOIN") == true)
        }
        #expect(refusal("serve", ["HYPHA_ACCEPT_LOSS": "true"]) != nil, "this flag has no variable")
        #expect(refusal("serve", ["HYPHA_DATA_DIR": "/data"])?.message.hasSuffix("did you mean HYPHA_DATA?") == true)
        #expect(refusal("serve", ["HYPHA_PROVIDER_KEY": "k", "HYPHA_PORTS": "6100"]) == nil)
        let links = ["SERVICE_HOST", "SERVICE_PORT_HTTP", "PORT", "PORT_5000_TCP_ADDR", "UI_SERVICE_HOST", "UI_PORT"]
        let others = ["JOIN", "KEY", "TOKEN", "BRIDGE_TOKEN", "AGENT", "NODES", "TASK", "MODEL"]
        let accepted = Dictionary(uniqueKeysWithValues: (links + others).map { ("HYPHA_" + $0, "x:1") })
        #expect(refusal("members", accepted) == nil)
        for line in ["serve", "cluster"] {
            #expect(refusal(line, ["HYPHA_NODES": "a:1,b:2", "HYPHA_BIN": "/bin/hypha"]) == nil)
        }
        #expect(refusal("members", ["HYPHA_NODE": "a:1"])?.message.contains("did you mean HYPHA_NODES") == true)
        #expect(refusal("serve --help", ["HYPHA_JION": "a:1"]) == nil)
    }

    @Test("Clients take the nodes from --node or HYPHA_NODES, as URL or host:port")
    func node() throws {
        let rows: [(String, [String: String], String?)] = [
            ("members", [:], "http://127.0.0.1:5000"),
            ("members --node http://10.0.0.5:5001/", [:], "http://10.0.0.5:5001"),
            ("members --node [::1]:5001", ["HYPHA_NODES": "b:1"], "http://[::1]:5001"),
            ("members --node http://hypha.lan", [:], "http://hypha.lan:80"),
            ("members", ["HYPHA_NODES": "b:1, c:2"], "http://b:1 http://c:2"),
            ("members --node https://a:1", [:], "https://a:1"),
            ("members --node ftp://a:1", [:], nil), ("members --node a", [:], nil), ("members --node a:0", [:], nil),
            ("members --node http://a:1/path", [:], nil),
        ]
        for (line, environment, expected) in rows {
            let members = try? read(MemberListCommand.self, line, environment)
            #expect(members?.options.nodes.map(\.description).joined(separator: " ") == expected, "\(line)")
        }
    }

    @Test("event publish builds the event from its operands and flags")
    func publish() throws {
        let command = try read(EventPublishCommand.self, "event publish jobs.build done [1] --agent ada --trace c")
        #expect(
            String(decoding: command.event.encoded(), as: UTF8.self)
                == #"{"topic":"jobs.build","type":"done","source":"ada","correlation_id":"c","data":[1]}"#)
        #expect(refusal("event publish t x --agent a --id 12")?.message.contains("expected a UUID") == true)
    }

    @Test(
        "cluster gives each node its own ports and the addresses of the others, and checks the flags after -- at once")
    func cluster() throws {
        let cluster = try read(ClusterCommand.self, "cluster --nodes 3 --http-port 6000 -- --decay 0.9")
        #expect(
            cluster.arguments(1).joined(separator: " ")
                == "serve --name node-2 --http 127.0.0.1:6001 --gossip 127.0.0.1:7947 --profile fast --obey-stdin "
                + "--join 127.0.0.1:7946,127.0.0.1:7948 --decay 0.9")
        for index in 0..<3 {
            let serve = try read(ServeCommand.self, cluster.arguments(index).joined(separator: " "))
            #expect(
                serve.obeysStdin && serve.decay == 0.9 && serve.join.count == 2 && !serve.join.contains(serve.gossip)
            )
        }
        let durable = try read(ClusterCommand.self, "cluster --data d/ -- --log-age 2h")
        #expect(durable.arguments(2).joined(separator: " ").contains(" --data d/node-3 --join "))
        let rows = [
            ("cluster -- --data d", "--data after '--' is set by hypha cluster for each node"),
            ("cluster -- --decay 9", "--decay: expected a number above 0 and at most 0.995, not '9'"),
            ("cluster -- --name x", "--name after '--' is set by hypha cluster for each node"),
            ("cluster --nodes 0", "--nodes: expected a whole number from 1 to 32, not '0'"),
            (
                "cluster --http-port 65534",
                "--http-port: 3 nodes from port 65534 need ports above 65535; choose at most 65533"
            ),
            (
                "cluster --gossip-port 5002",
                "--http-port 5000 and --gossip-port 5002 overlap for 3 nodes; leave at least 3 between them"
            ),
        ]
        for (line, message) in rows { #expect(refusal(line)?.message == message) }
    }

    @Test("The data commands take directories as positional arguments, and name a missing or unexpected one")
    func data() throws {
        let backup = try read(DataBackupCommand.self, "data backup d t")
        let restore = try read(DataRestoreCommand.self, "data restore s --accept-loss d")
        let show = try read(DataShowCommand.self, "data show --json d")
        let check = try read(DataCheckCommand.self, "data check d")
        #expect(backup.directory == "d" && backup.target == "t")
        #expect(restore.source == "s" && restore.directory == "d" && restore.acceptsLoss)
        #expect(show.directory == "d" && show.json && check.directory == "d")
        let rows = [
            ("data chekc d", "'chekc' is not a verb of hypha data; did you mean check?"),
            ("data check", "DIR is missing; usage: hypha data check DIR"),
            ("data backup d", "TARGET is missing; usage: hypha data backup DIR TARGET"),
            ("data check d e", "unexpected argument 'e'; usage: hypha data check DIR"),
            ("data check --force d", "--force is not a flag of hypha data check; the flags are --json --key-file"),
            (
                "data restore --acept-loss s d",
                "--acept-loss is not a flag of hypha data restore; did you mean --accept-loss?"
            ),
        ]
        for (line, message) in rows { #expect(refusal(line)?.message == message) }
        let help = try #require(printed("data backup --help"))
        #expect(help.contains("\n  DIR     A node's directory\n"))
        #expect(printed("key new --help")?.contains("flags") == false)
        #expect(printed("data restore --help")?.contains("usage: hypha data restore [flags] SOURCE DIR\n") == true)
    }

    @Test("Operands are parsed like flags; a negative number and anything after -- is an operand")
    func operands() throws {
        #expect(try read(ContextListCommand.self, "context list").namespace == "")
        #expect(try read(ContextListCommand.self, "context list --json plans").namespace == "plans")
        let context = try read(ContextSetCommand.self, "context set plans goal -3")
        #expect(context.key.namespace == "plans" && context.key.key == "goal" && context.value == .number("-3"))
        #expect(try read(MessageSendCommand.self, "message send bob --agent ada -- --help").text == "--help")
        let rows = [
            ("message send bob", "TEXT is missing; usage: hypha message send RECEIVER TEXT"),
            ("task show -- a b", "unexpected arguments after '--': b"),
            ("completions tcsh", "unknown shell 'tcsh'; completions exist for bash, zsh, fish"),
        ]
        for (line, message) in rows { #expect(refusal(line)?.message == message) }
        #expect(refusal("context set plans goal {")?.message.hasPrefix("VALUE: expected JSON, for example 3") == true)
    }

    @Test(
        "A missing argument is refused, and so is one that would have no effect",
        arguments: [
            ("context list --reverse", "NAMESPACE is missing"), ("message send bob hi", "--agent is missing"),
            ("execution fork e", "--from is missing"), ("task delete", "TASK or --before is missing"),
            ("task delete t --status failed", "TASK and --status cannot be used together"),
            ("execution delete e --workflow w", "EXECUTION and --workflow cannot be used together"),
            ("execution resume", "EXECUTION or --workflow is missing"),
            ("events --scope a --trace b", "--scope and --trace cannot be used together"),
            ("prompt-agent set poet", "a setting is missing"), ("tenant set-cap t --per day", "an amount is missing"),
            (
                "bench post --node https://a:1",
                "--node: expected an http:// URL, because benchmarks do not use TLS, not 'https://a:1'"
            ),
            ("events --topic a --topic b", "--topic is given twice, but takes one value"),
        ])
    func conflicts(line: String, message: String) {
        #expect(refusal(line)?.message.split(separator: ";").first == message[...])
    }

    @Test("HYPHA_AGENT names the agent to act as, and filters no list")
    func agentVariable() throws {
        #expect(try read(TaskPostCommand.self, "task post x", ["HYPHA_AGENT": "ada"]).agent == "ada")
        #expect(try read(TaskListCommand.self, "tasks", ["HYPHA_AGENT": "ada"]).agent == nil)
    }

    @Test("Completions and the manual page list exactly the commands and flags of the help")
    func tables() throws {
        let man = ManPage.text(Invocation.groups, version: "1").replacing("\\-", with: "-")
        let scripts = Completions.shells.map { Completions.script($0, for: Invocation.grammar) }
        for command in Invocation.commands {
            let help = try #require(printed("\(command.page.name) --help"))
            let flags = help.split(separator: "\n").filter { $0.hasPrefix("  --") }.map { $0.split(separator: " ")[0] }
            let names = (flags + ["--help"]).joined(separator: " ")
            #expect(scripts[0].contains("'\(command.page.name)') found+=($(compgen -W '\(names)'"))
            #expect(man.contains(".SS \"hypha \(command.page.name)"))
            for flag in flags {
                #expect(man.contains("\n.B \(flag)"))
                #expect(scripts[2].contains(" -l \(flag.dropFirst(2)) "))
            }
        }
    }

    @Test("Benchmarks accept several nodes, and limit their sizes")
    func bench() throws {
        let fanout = try read(BenchFanoutCommand.self, "bench fanout --node a:1,b:2 --rate 200 --duration 500ms")
        #expect(fanout.load.nodes.map(\.description) == ["http://a:1", "http://b:2"])
        #expect(fanout.rate == 200 && fanout.load.seconds == 0.5 && fanout.subscribers == 1_000 && fanout.window == 32)
        #expect(refusal("bench post --connections 0")?.message.hasSuffix("from 1 to 10000, not '0'") == true)
        #expect(refusal("bench post --duration 1h")?.message.contains("100ms to 10m") == true)
    }
}
