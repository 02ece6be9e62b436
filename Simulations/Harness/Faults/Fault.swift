/// A fault that a plan can inject. Faults with a duration end by themselves: a killed node restarts, and a slow link
/// recovers.
///
/// A fault that does not apply to the current state, such as a crash of a node that is already down, does nothing. So
/// every subset of a valid schedule is valid too, which the `Shrinker` relies on.
enum Fault: Equatable, Sendable {
    /// Separates these machines from all others. Replaces all earlier cuts.
    case partition([Int])
    /// Drops the packets from one machine to another, in addition to the existing cuts.
    case oneWay(from: Int, to: Int)
    /// Separates `side` from the other machines, except that `over` still reaches all of them. Replaces all earlier
    /// cuts.
    case bridge(over: Int, side: [Int])
    /// Removes all cuts.
    case heal
    /// Kills the process as `kill -9` does, and restarts it after `downMs`.
    case crash(Int, downMs: UInt64)
    /// Cuts the power of these machines, which may lose unsynced data. They restart after `downMs`.
    case power([Int], downMs: UInt64)
    /// A disk fault. It does nothing on a machine without a disk.
    case disk(Int, DiskFault)
    /// Pauses the process. It receives its queued inputs when it resumes.
    case pause(Int, ms: UInt64)
    /// Shuts the node down gracefully, and restarts it after `awayMs`.
    case leave(Int, awayMs: UInt64)
    /// Kills the node and starts it with `--safe-mode`. After `ms`, does the same without the flag. It does nothing on a
    /// machine without a disk.
    case safeMode(Int, ms: UInt64)
    /// Starts a machine for the first time, later than the others.
    case join(Int)
    /// Copies the machine's disk. Its next replacement is restored from that copy.
    case backup(Int)
    /// Destroys the machine, and starts its successor after `downMs`.
    case replace(Int, downMs: UInt64, Successor)
    /// Replaces these machines in turn, each as soon as all nodes are healthy.
    case rolling([Int], Successor)
    /// Destroys the machine for good, and has the operator remove its member (see `Cluster.retire`).
    case remove(Int)
    /// Kills a durable node and starts it without its disk. After `ms`, does the same with the disk.
    case diskless(Int, ms: UInt64)
    /// Rotates the cluster key at this node. It does nothing in a run without encryption.
    case rotate(Int)
    /// Steps a machine's wall clock. Only a node that starts afterwards sees the new time.
    case step(Int, byMs: Int64)
    /// Changes the rate of a machine's monotonic clock.
    case drift(Int, ppm: Int64)
    /// Temporarily raises packet loss, jitter and duplication to at least these levels.
    case burst(Burst, ms: UInt64)
    /// Temporarily slows the link between two machines by the factor `times`.
    case slowLink(Int, Int, times: UInt64, ms: UInt64)
    /// The machine `on` starts from an image of the disk of `of`, which keeps running.
    case clone(of: Int, on: Int)
    /// This much time passes at once on all clocks. A cut or an absence that spans it outlasts every limit.
    case jump(ms: UInt64)
}

/// The network conditions during a `Fault.burst`.
struct Burst: Equatable, Sendable {
    var lossRate: Double
    var duplicateRate: Double
    var jitterUs: UInt64
}

struct TimedFault: Equatable, Sendable {
    /// The time of the fault, in milliseconds since the agents started.
    var atMs: UInt64
    var fault: Fault
}

extension Fault {
    /// The same fault in a cluster without machine `gone`, with the later machines renumbered. Returns nil if the fault
    /// no longer affects any machine.
    func without(_ gone: Int) -> Fault? {
        func moved(_ node: Int) -> Int? { node == gone ? nil : node > gone ? node - 1 : node }
        func both(_ a: Int, _ b: Int, _ make: (Int, Int) -> Fault) -> Fault? {
            guard let a = moved(a), let b = moved(b) else { return nil }
            return make(a, b)
        }
        switch self {
        case .partition(let side):
            let rest = side.compactMap(moved)
            return rest.isEmpty ? nil : .partition(rest)
        case .bridge(let over, let side):
            let rest = side.compactMap(moved)
            guard !rest.isEmpty else { return nil }
            return moved(over).map { .bridge(over: $0, side: rest) } ?? .partition(rest)
        case .oneWay(let from, let to): return both(from, to) { .oneWay(from: $0, to: $1) }
        case .heal, .burst, .jump: return self
        case .crash(let node, let downMs): return moved(node).map { .crash($0, downMs: downMs) }
        case .power(let nodes, let downMs):
            let rest = nodes.compactMap(moved)
            return rest.isEmpty ? nil : .power(rest, downMs: downMs)
        case .disk(let node, let fault): return moved(node).map { .disk($0, fault) }
        case .pause(let node, let ms): return moved(node).map { .pause($0, ms: ms) }
        case .leave(let node, let awayMs): return moved(node).map { .leave($0, awayMs: awayMs) }
        case .safeMode(let node, let ms): return moved(node).map { .safeMode($0, ms: ms) }
        case .join(let node): return moved(node).map { .join($0) }
        case .backup(let node): return moved(node).map { .backup($0) }
        case .replace(let node, let downMs, let successor):
            return moved(node).map { .replace($0, downMs: downMs, successor) }
        case .rolling(let nodes, let successor):
            let rest = nodes.compactMap(moved)
            return rest.isEmpty ? nil : .rolling(rest, successor)
        case .remove(let node): return moved(node).map { .remove($0) }
        case .diskless(let node, let ms): return moved(node).map { .diskless($0, ms: ms) }
        case .rotate(let node): return moved(node).map { .rotate($0) }
        case .step(let node, let byMs): return moved(node).map { .step($0, byMs: byMs) }
        case .drift(let node, let ppm): return moved(node).map { .drift($0, ppm: ppm) }
        case .slowLink(let a, let b, let times, let ms):
            return both(a, b) { .slowLink($0, $1, times: times, ms: ms) }
        case .clone(let of, let on): return both(of, on) { .clone(of: $0, on: $1) }
        }
    }

    /// The same fault with half the duration, for shrinking; nil if it has no duration or lasts less than 200 ms.
    var shorter: Fault? {
        func half(_ ms: UInt64, _ make: (UInt64) -> Fault) -> Fault? { ms >= 200 ? make(ms / 2) : nil }
        switch self {
        case .crash(let node, let downMs): return half(downMs) { .crash(node, downMs: $0) }
        case .power(let nodes, let downMs): return half(downMs) { .power(nodes, downMs: $0) }
        case .disk(let node, let fault): return fault.shorter.map { .disk(node, $0) }
        case .pause(let node, let ms): return half(ms) { .pause(node, ms: $0) }
        case .leave(let node, let awayMs): return half(awayMs) { .leave(node, awayMs: $0) }
        case .safeMode(let node, let ms): return half(ms) { .safeMode(node, ms: $0) }
        case .burst(let burst, let ms): return half(ms) { .burst(burst, ms: $0) }
        case .slowLink(let a, let b, let times, let ms): return half(ms) { .slowLink(a, b, times: times, ms: $0) }
        case .jump(let ms): return half(ms) { .jump(ms: $0) }
        case .replace(let node, let downMs, let successor):
            return half(downMs) { .replace(node, downMs: $0, successor) }
        case .diskless(let node, let ms): return half(ms) { .diskless(node, ms: $0) }
        case .partition, .oneWay, .bridge, .heal, .join, .backup, .rolling, .remove, .rotate, .step, .drift, .clone:
            return nil
        }
    }

    /// A description of the fault for reports.
    var summary: String {
        func list(_ nodes: [Int]) -> String { nodes.map { "n\($0)" }.joined(separator: ", ") }
        func seconds(_ ms: UInt64) -> String { Double(ms) / 1_000 == 0 ? "0 s" : "\(Double(ms) / 1_000) s" }
        func signed(_ number: Int64) -> String { number < 0 ? "\(number)" : "+\(number)" }
        switch self {
        case .partition(let side): return "the network splits between \(list(side)) and the other nodes"
        case .oneWay(let from, let to): return "n\(to) no longer receives packets from n\(from)"
        case .bridge(let over, let side):
            return "only n\(over) reaches all nodes; the network splits between \(list(side)) and the others"
        case .heal: return "the network heals"
        case .crash(let node, let downMs): return "n\(node) is killed, and starts again after \(seconds(downMs))"
        case .power(let nodes, let downMs):
            return "power is lost at \(list(nodes)), and returns after \(seconds(downMs))"
        case .disk(let node, let fault): return fault.summary(node)
        case .pause(let node, let ms): return "n\(node) is paused for \(seconds(ms))"
        case .leave(let node, let awayMs):
            return "n\(node) leaves gracefully, and starts again after \(seconds(awayMs))"
        case .safeMode(let node, let ms): return "n\(node) is killed, and runs in safe mode for \(seconds(ms))"
        case .join(let node): return "n\(node) joins for the first time"
        case .backup(let node): return "the operator backs n\(node) up"
        case .replace(let node, let downMs, let successor):
            return "n\(node) is destroyed, and replaced after \(seconds(downMs)) \(successor.summary)"
        case .rolling(let nodes, let successor):
            return "the operator begins to replace \(list(nodes)) in turn, \(successor.summary)"
        case .remove(let node): return "n\(node) is destroyed, and the operator removes it"
        case .diskless(let node, let ms): return "n\(node) is killed, and runs without its disk for \(seconds(ms))"
        case .rotate(let node): return "the operator rotates the key at n\(node)"
        case .step(let node, let byMs): return "the wall clock of n\(node) jumps by \(signed(byMs)) ms"
        case .drift(let node, let ppm): return "the clock of n\(node) runs \(signed(ppm)) ppm fast from now on"
        case .burst(let burst, let ms):
            return
                "a burst of network faults for \(seconds(ms)): loss \(burst.lossRate), duplicates "
                + "\(burst.duplicateRate), jitter \(burst.jitterUs) µs"
        case .slowLink(let a, let b, let times, let ms):
            return "the link between n\(a) and n\(b) is \(times) times as slow for \(seconds(ms))"
        case .jump(let ms): return "\(ms / 3_600_000) hours pass at once"
        case .clone(let of, let on): return "n\(on) runs a copy of n\(of), under the same replica id"
        }
    }
}
