import Engine
import JSON
import ServiceKit

/// The inputs of clients that arrive while the engine merges a snapshot, in their order.
///
/// The state is inconsistent until the merge ends, which takes a few seconds at most. At the limit, the oldest input of
/// the largest owner is handled at once, and a request that needs the state gets 503. The inputs of one connection
/// never overtake each other.
struct PostponedInputs: Sendable {
    typealias Item = (input: NodeCore.Input, bytes: [UInt8])

    private typealias Connection = NodeCore.Input.Connection

    private static let maximumInputs = 65_536
    private static let maximumBytes = 32 << 20

    /// By their number of arrival.
    private var entries: [Int: (item: Item, owner: Owner)] = [:]
    /// Includes the numbers of all entries.
    private var numbers = 0..<0
    /// Queues of numbers. None is empty, and each starts with an entry that is still here.
    private var byOwner: [Owner: ArraySlice<Int>] = [:], byConnection: [Connection: ArraySlice<Int>] = [:]
    private var counts = SharedPool(), sizes = SharedPool()

    var isEmpty: Bool { counts.total == 0 }
    var isOverfull: Bool { counts.total > Self.maximumInputs || sizes.total > Self.maximumBytes }

    /// Queues an input if it comes from a client and may need the state, or must not overtake one that does. Returns
    /// whether it was queued. Without an owner, it is charged like the previous input of its connection.
    mutating func keep(_ input: NodeCore.Input, _ bytes: RawSpan, of owner: Owner?) -> Bool {
        guard let connection = input.connection else { return false }
        let number = numbers.upperBound
        let owner = owner ?? byConnection[connection]?.last.flatMap { entries[$0]?.owner } ?? .anonymous
        entries[number] = ((input, bytes.array), owner)
        numbers = numbers.lowerBound..<number + 1
        byOwner[owner, default: []].append(number)
        byConnection[connection, default: []].append(number)
        counts.add(1, to: owner)
        sizes.add(bytes.byteCount, to: owner)
        return true
    }

    /// Removes the oldest input. The queue must not be empty.
    mutating func removeFirst() -> Item {
        numbers = numbers.drop { entries[$0] == nil }
        return remove(numbers.lowerBound)
    }

    /// Removes the oldest input of the largest owner, or one that must precede it. The queue must not be empty.
    mutating func evict() -> Item {
        let held = (sizes.total > Self.maximumBytes ? sizes : counts).held
        let largest = held.max { ($0.value, $0.key) < ($1.value, $1.key) }
        guard let number = largest.flatMap({ byOwner[$0.key]?.first }) else { return removeFirst() }
        return remove(entries[number]?.item.input.connection.flatMap { byConnection[$0]?.first } ?? number)
    }

    private mutating func remove(_ number: Int) -> Item {
        guard let (item, owner) = entries.removeValue(forKey: number) else {
            preconditionFailure("input \(number) is not among the \(entries.count) postponed ones")
        }
        byOwner[owner] = trimmed(byOwner[owner])
        if let connection = item.input.connection { byConnection[connection] = trimmed(byConnection[connection]) }
        counts.add(-1, to: owner)
        sizes.add(-item.bytes.count, to: owner)
        if isEmpty { self = PostponedInputs() }
        return item
    }

    private func trimmed(_ queue: ArraySlice<Int>?) -> ArraySlice<Int>? {
        let rest = queue?.drop { entries[$0] == nil }
        return rest?.isEmpty == false ? rest : nil
    }
}
