import HyphaClient
import CEpoll
import CLISupport
import Glibc
import JSON
import Runner
import Transport

/// Supervises the node processes of `hypha cluster`. A single `poll` loop forwards their logs and handles signals and
/// key presses.
struct LocalCluster {
    private enum Phase {
        /// Not all nodes see each other yet.
        case starting
        /// The line `ready:` was printed.
        case running
        /// All nodes were signalled to stop. Once they have, this process exits with the given code.
        case ending(Int32)
    }

    private let options: ClusterCommand
    private let signals: Int32
    private let keyboard = Keyboard()
    /// The nodes in order, followed by the demo once it has started.
    private var children: [ChildProcess] = []
    private var phase = Phase.starting
    /// The deadline for the nodes to become ready or, during shutdown, to exit.
    private var deadline: Deadline
    /// When to poll the nodes for readiness again.
    private var nextCheck = Deadline(milliseconds: 0)
    private var frozen: Set<Int> = []
    private var isPartitioned = false
    /// The node that was killed last, and when it starts again.
    private var restart: (index: Int, at: Deadline)?
    /// The node that the next `k` kills. It starts with the last, so that the first node's web page stays up longest.
    private var nextVictim: Int
    private let isColoured: Bool
    private static let executable = "/proc/self/exe"
    private static let startMs = 60_000
    /// Longer than `hypha serve` needs to leave the cluster gracefully.
    private static let endMs = 5_000
    private static let checkMs = 100
    /// Long enough for the other nodes to declare a killed node dead.
    private static let restartMs = 5_000

    init(_ options: ClusterCommand) throws(Problem) {
        self.options = options
        nextVictim = options.nodes - 1
        deadline = Deadline(milliseconds: Self.startMs)
        isColoured = isatty(STDERR_FILENO) == 1 && getenv("NO_COLOR") == nil
        var mask = sigset_t()
        sigemptyset(&mask)
        for number in [SIGINT, SIGTERM, SIGHUP, SIGCHLD, SIGCONT] { sigaddset(&mask, number) }
        sigprocmask(SIG_BLOCK, &mask, nil)
        signals = signalfd(-1, &mask, Int32(SFD_CLOEXEC) | Int32(SFD_NONBLOCK))
        guard signals >= 0 else { throw Problem("cannot watch for signals: \(systemMessage(errno))") }
        // If this throws, the process exits. That closes the children's standard input, so they exit too.
        for index in 0..<options.nodes { children.append(try node(index)) }
    }

    private func node(_ index: Int) throws(Problem) -> ChildProcess {
        try ChildProcess(name: options.name(index), executable: Self.executable, arguments: options.arguments(index))
    }

    private var nodes: Range<Int> { 0..<options.nodes }

    /// Runs until every child has ended, and returns the exit code.
    mutating func run() -> Int32 {
        for name in ["HYPHA_KEY", "HYPHA_KEY_FILE"] where ProcessEnvironment.variables[name] != nil {
            announce("these nodes do not use \(name), which may be another cluster's; add -- --key-file FILE for a key")
        }
        keyboard.open()
        defer { keyboard.close() }
        while true {
            waitForInput()
            readSignals()
            forwardLines()
            reapChildren()
            switch phase {
            case .starting:
                if nextCheck.remainingMs == 0 { checkReadiness() }
            case .running:
                if let restart, restart.at.remainingMs == 0 { start(restart.index) }
            case .ending:
                if deadline.remainingMs == 0 { for child in children { child.signal(SIGKILL) } }
            }
            if restart == nil, nodes.allSatisfy({ !children[$0].isRunning && children[$0].output < 0 }) {
                if case .ending(let code) = phase { return code }
                announce("no node is left")
                return 1
            }
        }
    }

    private mutating func waitForInput() {
        // `poll` ignores a negative descriptor.
        let descriptors = [signals, keyboard.isInForeground ? STDIN_FILENO : -1] + children.map(\.output)
        var entries = descriptors.map { pollfd(fd: $0, events: Int16(POLLIN), revents: 0) }
        let timeout =
            switch phase {
            case .starting: Int32(clamping: max(1, nextCheck.remainingMs))
            case .running: restart.map { Int32(clamping: $0.at.remainingMs) } ?? -1
            case .ending: Int32(clamping: max(10, deadline.remainingMs))
            }
        poll(&entries, nfds_t(entries.count), timeout)
        if entries[1].revents != 0 { for key in keyboard.read() { press(key) } }
    }

    private mutating func readSignals() {
        var info = signalfd_siginfo()
        while read(signals, &info, MemoryLayout<signalfd_siginfo>.size) == MemoryLayout<signalfd_siginfo>.size {
            switch (Int32(info.ssi_signo), phase) {
            case (SIGCHLD, _): continue
            // The process was resumed, and the shell may have reset the terminal's settings in the meantime.
            case (SIGCONT, _): keyboard.open()
            case (_, .ending):
                announce("killing the nodes")
                for child in children { child.signal(SIGKILL) }
            default:
                announce("stopping the nodes; press Ctrl-C again to kill them")
                end(code: 0)
            }
        }
    }

    private mutating func end(code: Int32) {
        phase = .ending(code)
        restart = nil
        deadline = Deadline(milliseconds: Self.endMs)
        for child in children {
            child.signal(SIGTERM)
            child.signal(SIGCONT)
        }
    }

    private mutating func forwardLines() {
        for index in children.indices {
            let prefix = self.prefix(children[index].name, colour: index)
            children[index].readLines { line in writeAll(prefix + line + [0x0a], to: STDERR_FILENO) }
        }
    }

    private mutating func reapChildren() {
        for index in children.indices where children[index].reap() {
            forwardLines()  // so that its last lines appear before the message about its exit
            frozen.remove(index)
            let child = children[index]
            let end = child.end.map(\.description) ?? ""
            switch phase {
            case .starting:
                announce("\(child.name) \(end) before the cluster was ready; see its log above")
                if let problem = takenPorts(options, besides: children) { announce(problem) }
                self.end(code: 1)
            case .running where !nodes.contains(index): announce("the demo has ended; l starts it again")
            case .running:
                let others = nodes.count { children[$0].isRunning }
                announce("\(child.name) \(end); \(others) of \(options.nodes) nodes are still running")
                if restart?.index == index {
                    announce("\(child.name) restarts in \(Self.restartMs / 1_000) s")
                } else if others > 0 {
                    let command = options.arguments(index).filter { $0 != "--obey-stdin" }.map(shellQuoted).joined(
                        separator: " ")
                    announce("start it again with: \(programName) \(command)")
                }
            case .ending: break
            }
        }
    }

    private mutating func checkReadiness() {
        nextCheck = Deadline(milliseconds: Self.checkMs)
        let waiting = children.indices.compactMap { index in
            readinessProblem(index).map { "\(children[index].name) (\($0))" }
        }
        if waiting.isEmpty {
            phase = .running
            printReady()
        } else if deadline.remainingMs == 0 {
            announce("not ready after \(Self.startMs / 1_000) s: \(waiting.joined(separator: ", "))")
            end(code: 1)
        }
    }

    /// Why a node is not ready; nil if it is healthy and reaches all others.
    private func readinessProblem(_ index: Int) -> String? {
        let node = options.url(index)
        var client = Client.forUser([node], retryTimeout: .zero)
        client.requestTimeout = .milliseconds(500)
        do {
            try client.blockingRequest(.get, "/health")
            let reachable = try client.blockingRequest(.get, "/api/cluster")["reachable"]?.plain ?? "unknown"
            return reachable == "\(options.nodes)" ? nil : "it reaches \(reachable) of \(options.nodes) nodes"
        } catch let error as APIError where [401, 403].contains(error.status) {
            // The node is healthy, and lists its members only for a token.
            return nil
        } catch let error as APIError {
            return "it responds with HTTP \(error.status)"
        } catch {
            return "it does not respond"
        }
    }

    private func printReady() {
        let urls = nodes.map { options.url($0).description }
        let node = { (index: Int) in urls[index] == "\(NodeURL.local)" ? "" : " --node \(urls[index])" }
        let keys = keyboard.isInForeground ? "\(keyHelp)\n" : ""
        let nats = options.natsPort > 0 ? "\nNATS clients: nats://127.0.0.1:\(options.natsPort)" : ""
        let data = options.isInMemory ? "only in memory" : options.data
        printOutput(
            """
            data: \(data)
            watch the cluster in a browser: \(urls[0])/
            ready: \(urls.joined(separator: " "))\(nats)
            \(keys)try, in another terminal:
              \(programName) signal follow dates\(node(options.nodes - 1))
              \(programName) signal report dates iso success --agent ada\(node(0))
              \(programName) signal rank dates\(node(options.nodes / 2))

            """)
    }

    private func announce(_ text: String) {
        writeAll(prefix("cluster", colour: nil) + Array("\(text)\n".utf8), to: STDERR_FILENO)
    }

    private func prefix(_ name: String, colour: Int?) -> [UInt8] {
        let width = max(7, options.name(options.nodes - 1).count)
        let text = padded(name, width)
        guard isColoured else { return Array("\(text) | ".utf8) }
        let colours = [36, 33, 32, 35, 34, 31]
        let code = colour.map { "\(colours[$0 % colours.count])" } ?? "1"
        return Array("\u{1b}[\(code)m\(text) |\u{1b}[0m ".utf8)
    }

    // MARK: - Keys

    private var keyHelp: String {
        var keys = ["keys: 1-\(min(9, options.nodes))  freeze or resume a node"]
        if options.nodes > 1 { keys.append("      p    partition the cluster, or heal the partition") }
        keys.append("      k    kill a node; it restarts automatically")
        keys.append("      l    start or stop the demo")
        return keys.joined(separator: "\n")
    }

    private mutating func press(_ key: UInt8) {
        guard case .running = phase else { return }
        switch key {
        case UInt8(ascii: "1")...UInt8(ascii: "9"): freeze(Int(key - UInt8(ascii: "1")))
        case UInt8(ascii: "p") where options.nodes > 1: togglePartition()
        case UInt8(ascii: "k"): killNext()
        case UInt8(ascii: "l"): toggleDemo()
        default: printOutput("\(keyHelp)\n")
        }
    }

    /// Suspends a node to simulate a hung machine, or resumes it.
    private mutating func freeze(_ index: Int) {
        guard nodes.contains(index), children[index].isRunning else { return }
        if frozen.remove(index) != nil {
            children[index].signal(SIGCONT)
            announce("\(children[index].name) has resumed")
        } else {
            frozen.insert(index)
            children[index].signal(SIGSTOP)
            announce("\(children[index].name) is frozen; \(index + 1) resumes it")
        }
    }

    /// The nodes that are on the same side of the partition as the given one.
    private func side(of index: Int) -> Range<Int> {
        let middle = (options.nodes + 1) / 2
        return index < middle ? 0..<middle : middle..<options.nodes
    }

    private mutating func togglePartition() {
        isPartitioned.toggle()
        for index in nodes { children[index].tell(cutOffOrder(index)) }
        let sides = [0, options.nodes - 1].map { side(of: $0).map(options.name).joined(separator: " ") }
        announce(
            isPartitioned
                ? "partitioned: \(sides.joined(separator: " | ")); p heals the cluster"
                : "the partition is healed")
    }

    /// Builds the `cut-off` command for a node, which lists the peers on the other side of the partition.
    private func cutOffOrder(_ index: Int) -> String {
        let others = isPartitioned ? nodes.filter { !side(of: index).contains($0) } : []
        return ([ClusterCommand.cutOffOrder] + others.map(options.gossipAddress)).joined(separator: " ")
    }

    private mutating func killNext() {
        let order = nodes.map { (nextVictim + options.nodes - $0) % options.nodes }
        guard restart == nil, let victim = order.first(where: { children[$0].isRunning }) else { return }
        nextVictim = (victim + options.nodes - 1) % options.nodes
        restart = (victim, Deadline(milliseconds: Self.restartMs))
        children[victim].signal(SIGKILL)
    }

    private mutating func start(_ index: Int) {
        restart = nil
        do throws(Problem) {
            children[index] = try node(index)
            children[index].tell(cutOffOrder(index))
        } catch {
            announce("\(options.name(index)): \(error)")
        }
    }

    private mutating func toggleDemo() {
        if children.count > options.nodes, children[options.nodes].isRunning {
            return children[options.nodes].signal(SIGTERM)
        }
        let urls = nodes.map { options.url($0).description }.joined(separator: ",")
        do throws(Problem) {
            let demo = try ChildProcess(name: "demo", executable: Self.executable, arguments: ["demo", "--node", urls])
            children = children[nodes] + [demo]
        } catch {
            announce("the demo: \(error)")
        }
    }
}
