import Gossip

/// Serializes a plan as one shell-safe word, such as `peers=3,loss=0.05,ms=9000/partition@1200:0.1/heal@5000`. Settings
/// with default values are omitted.
///
/// The parser, its errors and the help are all derived from two tables, `PlanSetting.all` and `FaultForm.all`.
extension Plan {
    static let example = "peers=5,ms=20000/partition@1000:0.1/crash@4000:3:2000/heal@12000"

    /// The grammar of plans, with every setting and fault.
    static var grammar: String {
        let settings = PlanSetting.all.map { ["\($0.key)=\($0.write(Plan()))", $0.about] }
        return """
            A plan is a list of settings, followed by faults in the order of their times:

              PLAN     = SETTINGS { "/" FAULT }
              SETTINGS = "usual" | KEY=VALUE { "," KEY=VALUE }
              FAULT    = NAME@TIME { ":" ARGUMENT }

            For example, this plan cuts nodes 0 and 1 off after 1 s, kills node 3 for 2 s, and heals after 12 s:

              \(example)

            Times are milliseconds. TIME counts from the start of the agents. Nodes are numbered from 0, and NODES
            is a list with dots, such as 0.1. After the plan, all faults end and the nodes must converge.

            Faults:
            \(TextTable.lines(FaultForm.all.map { [$0.syntax, $0.about] }).joined(separator: "\n"))

            Settings, with their defaults:
            \(TextTable.lines(settings).joined(separator: "\n"))
            """
    }

    var text: String {
        let settings = PlanSetting.all.filter { $0.write(self) != $0.write(Plan()) }.map {
            "\($0.key)=\($0.write(self))"
        }
        return ([settings.isEmpty ? "usual" : settings.joined(separator: ",")] + faults.map(\.text))
            .joined(separator: "/")
    }

    /// Parses the format of `text`. The error shows the valid form of the part that is wrong.
    init(text: String) throws(UsageError) {
        let parts = text.split(separator: "/", omittingEmptySubsequences: false)
        var given: Set<Substring> = []
        for setting in parts[0].split(separator: ",", omittingEmptySubsequences: false) where setting != "usual" {
            let sides = setting.split(separator: "=", omittingEmptySubsequences: false)
            guard sides.count == 2 else {
                throw UsageError(
                    "\"\(setting)\" is not a setting. A plan begins with settings of the form KEY=VALUE, or with "
                        + "\"usual\", as in \(Plan.example)")
            }
            guard let known = PlanSetting.all.first(where: { $0.key == sides[0] }) else {
                throw UsageError(
                    "\"\(setting)\" is not a known setting. The settings are "
                        + PlanSetting.all.map(\.key).joined(separator: ", "))
            }
            guard known.read(String(sides[1]), &self) else {
                throw UsageError("\"\(setting)\" is not valid: \(known.key) takes \(known.expected)")
            }
            guard given.insert(sides[0]).inserted else { throw UsageError("the plan sets \(known.key) twice") }
        }
        guard options.disks & ~Options.allDisks(options.size) == 0 else {
            throw UsageError(
                "\"disks=\(options.disks)\" names a node that is not in the plan; with peers=\(options.size), "
                    + "disks=\(Options.allDisks(options.size)) gives every node a disk")
        }
        for part in parts.dropFirst() { try add(TimedFault(text: part)) }
    }

    private mutating func add(_ timed: TimedFault) throws(UsageError) {
        guard timed.fault.machines.allSatisfy({ $0 < options.size }) else {
            throw UsageError(
                "\"\(timed.text)\" names a node that is not in the plan; with peers=\(options.size), the nodes are 0 to "
                    + "\(options.size - 1)")
        }
        guard timed.atMs <= durationMs else {
            throw UsageError(
                "\"\(timed.text)\" comes after the end of the plan at \(durationMs) ms; add the setting "
                    + "ms=\(timed.atMs + 1_000)")
        }
        if let last = faults.last, last.atMs > timed.atMs {
            throw UsageError(
                "faults must be in the order of their times; put \"\(timed.text)\" before \"\(last.text)\"")
        }
        faults.append(timed)
    }

    /// A sentence for each fault that the plan's settings leave without effect. Such faults are valid, because generated
    /// and minimized plans contain them.
    var warnings: [String] {
        faults.compactMap { timed in
            let cause: String? =
                switch timed.fault {
                case .disk, .clone, .safeMode, .backup, .diskless:
                    timed.fault.machines.first { !options.hasDisk($0) }.map {
                        "node \($0) has no disk; add the setting disks=\(Options.allDisks(options.size))"
                    }
                case .remove(let node) where node == 0 || options.size < 3:
                    "node 0 and the last two nodes are never removed"
                case .rotate where !options.isSealed: "the cluster has no key; add the setting sealed=true"
                case .partition(let side) where Set(side).count == options.size: "all nodes are on one side"
                case .oneWay(let a, let b) where a == b, .slowLink(let a, let b, _, _) where a == b:
                    "it names the same node twice"
                default: nil
                }
            return cause.map { "\"\(timed.text)\" has no effect, because \($0)" }
        }
    }
}

extension TimedFault {
    var text: String {
        let words = fault.words
        return (["\(words[0])@\(atMs)"] + words[1...]).joined(separator: ":")
    }

    fileprivate init(text: Substring) throws(UsageError) {
        let words = text.split(separator: ":", omittingEmptySubsequences: false)
        let head = words[0].split(separator: "@", omittingEmptySubsequences: false)
        guard let form = FaultForm.all.first(where: { $0.name == head[0] }) else {
            throw UsageError(
                "\"\(text)\" is not a known fault. The faults are \(FaultForm.all.map(\.name).joined(separator: ", "))")
        }
        guard head.count == 2, let atMs = UInt64(head[1]), atMs <= PlanSetting.dayMs,
            words.count - 1 == form.parameters.count
        else { throw UsageError("\"\(text)\" is not valid; write \(form.syntax)") }
        var arguments = FaultForm.Arguments()
        for (parameter, word) in zip(form.parameters, words.dropFirst()) {
            guard parameter.accepts(word) else {
                throw UsageError(
                    "\"\(text)\" is not valid; write \(form.syntax), where \(parameter.name) is \(parameter.expected)")
            }
            arguments.words.append(word)
        }
        self.init(atMs: atMs, fault: form.make(arguments))
    }
}

extension Fault {
    /// The name and the arguments of the fault in a plan's text.
    var words: [String] {
        func list(_ nodes: [Int]) -> String { nodes.map(String.init).joined(separator: ".") }
        switch self {
        case .partition(let side): return ["partition", list(side)]
        case .oneWay(let from, let to): return ["oneway", "\(from)", "\(to)"]
        case .bridge(let over, let side): return ["bridge", "\(over)", list(side)]
        case .heal: return ["heal"]
        case .jump(let ms): return ["jump", "\(ms)"]
        case .crash(let node, let downMs): return ["crash", "\(node)", "\(downMs)"]
        case .power(let nodes, let downMs): return ["power", list(nodes), "\(downMs)"]
        case .disk(let node, let fault):
            return [fault.words.name, "\(node)"] + fault.words.numbers.map(String.init)
        case .pause(let node, let ms): return ["pause", "\(node)", "\(ms)"]
        case .leave(let node, let awayMs): return ["leave", "\(node)", "\(awayMs)"]
        case .join(let node): return ["join", "\(node)"]
        case .backup(let node): return ["backup", "\(node)"]
        case .replace(let node, let downMs, let successor):
            return ["replace", "\(node)", "\(downMs)", successor.rawValue]
        case .rolling(let nodes, let successor): return ["rolling", list(nodes), successor.rawValue]
        case .remove(let node): return ["remove", "\(node)"]
        case .diskless(let node, let ms): return ["diskless", "\(node)", "\(ms)"]
        case .step(let node, let byMs): return ["step", "\(node)", "\(byMs)"]
        case .safeMode(let node, let ms): return ["safe", "\(node)", "\(ms)"]
        case .rotate(let node): return ["rotate", "\(node)"]
        case .drift(let node, let ppm): return ["drift", "\(node)", "\(ppm)"]
        case .burst(let burst, let ms):
            return ["burst", "\(burst.lossRate)", "\(burst.duplicateRate)", "\(burst.jitterUs)", "\(ms)"]
        case .slowLink(let a, let b, let times, let ms): return ["slow", "\(a)", "\(b)", "\(times)", "\(ms)"]
        case .clone(let of, let on): return ["clone", "\(of)", "\(on)"]
        }
    }

    /// The machines that the fault refers to.
    var machines: [Int] {
        switch self {
        case .partition(let side), .power(let side, _), .rolling(let side, _): side
        case .bridge(let over, let side): [over] + side
        case .oneWay(let a, let b), .slowLink(let a, let b, _, _), .clone(let a, let b): [a, b]
        case .heal, .burst, .jump: []
        case .crash(let node, _), .pause(let node, _), .safeMode(let node, _), .leave(let node, _), .join(let node),
            .step(let node, _), .backup(let node), .replace(let node, _, _), .remove(let node), .diskless(let node, _),
            .drift(let node, _), .disk(let node, _), .rotate(let node):
            [node]
        }
    }
}
