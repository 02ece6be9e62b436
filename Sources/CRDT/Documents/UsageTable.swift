/// The sums behind `DocumentMap.usage`, by kind of document and by owner.
///
/// Records refer to kinds and owners by small numbers, which only this replica knows. Number zero means no kind
/// or no owner. An owner's number is reused once nothing is charged to it.
struct UsageTable: Sendable {
    typealias Usage = DocumentMap.Usage

    struct Account: Sendable {
        /// Empty if the number is free.
        var name: [UInt8] = []
        var bytes = 0
        /// Indexed by kind. It ends after the last kind that the owner has used.
        var kinds: [Usage] = []
        /// The part of the bytes in `kinds` that only garbage collection frees.
        var tombstoneBytes: [Int] = []
    }

    private(set) var kindNames: [[UInt8]] = [[]]
    /// Indexed by kind. It includes the records without an owner, which have no account.
    private(set) var totals = [Usage()]
    private(set) var bytes = 0
    private(set) var accounts = [Account()]
    private(set) var numbers: [[UInt8]: UInt32] = [:]
    private var free: [UInt32] = []
    /// Accounts that were empty at some time since the last `open`. They cannot be closed at that time, because a
    /// write releases a field's old size before it charges the new one.
    private var emptied: [UInt32] = []

    /// The number of the kind of a document.
    mutating func kind(ofDocument name: RawSpan) -> UInt8 {
        guard let slash = name.withUnsafeBytes({ $0.firstIndex(of: UInt8(ascii: "/")) }) else { return 0 }
        let kind = name.extracting(0..<slash)
        for at in kindNames.indices where kind.isEqual(to: kindNames[at]) { return UInt8(at) }
        guard let number = UInt8(exactly: kindNames.count) else { return 0 }
        kindNames.append(kind.withUnsafeBytes { Array($0) })
        totals.append(Usage())
        return number
    }

    func kind(named name: String) -> Int? { kindNames.firstIndex { $0.elementsEqual(name.utf8) } }

    /// The number of an owner. Unless something is charged to it, it is valid only until the next call.
    mutating func open(_ name: RawSpan) -> UInt32 { name.isEmpty ? 0 : open(name.withUnsafeBytes { Array($0) }) }

    mutating func open(_ name: [UInt8]) -> UInt32 {
        guard !name.isEmpty else { return 0 }
        while let number = emptied.popLast() {
            guard accounts[Int(number)].bytes == 0, numbers.removeValue(forKey: accounts[Int(number)].name) != nil
            else { continue }
            accounts[Int(number)] = Account()
            free.append(number)
        }
        if let known = numbers[name] { return known }
        let number = free.popLast() ?? UInt32(accounts.count)
        if number == accounts.count { accounts.append(Account()) }
        (accounts[Int(number)].name, numbers[name]) = (name, number)
        emptied.append(number)
        return number
    }

    @inline(__always) mutating func charge(_ amount: Usage, kind: UInt8, owner: UInt32, isTombstone: Bool) {
        totals[Int(kind)].add(amount)
        bytes += amount.bytes
        if owner != 0 { charge(amount, kind: Int(kind), account: Int(owner), isTombstone: isTombstone) }
    }

    private mutating func charge(_ amount: Usage, kind: Int, account: Int, isTombstone: Bool) {
        while accounts[account].kinds.count <= kind {
            accounts[account].kinds.append(Usage())
            accounts[account].tombstoneBytes.append(0)
        }
        if isTombstone { accounts[account].tombstoneBytes[kind] += amount.bytes }
        accounts[account].kinds[kind].add(amount)
        accounts[account].bytes += amount.bytes
        if accounts[account].bytes == 0 { emptied.append(UInt32(account)) }
    }
}
