/// The amounts that owners hold of a resource that is not a document, such as waiting requests or their bytes.
package struct SharedPool: Equatable, Sendable {
    /// Has no entry with the value zero.
    package private(set) var held: [Owner: Int] = [:]
    package private(set) var total = 0

    package init() {}

    package subscript(owner: Owner) -> Int { held[owner] ?? 0 }

    /// Charges an amount to an owner. A negative amount releases it.
    package mutating func add(_ amount: Int, to owner: Owner) {
        let sum = self[owner] + amount
        held[owner] = sum == 0 ? nil : sum
        total += amount
    }

    /// The reason why the owner may not take `amount` more; nil if it may.
    package func refusal(of amount: Int = 1, to owner: Owner, under quota: Quota) -> Quota.Refusal? {
        quota.refusal(of: amount, to: owner, held: self[owner], total: total)
    }
}
