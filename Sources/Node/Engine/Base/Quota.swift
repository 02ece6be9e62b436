import JSON

/// The rule by which owners share a limit, in any unit. It applies wherever a request can be refused before it
/// takes anything. Buffers and backlogs are taken back from the largest owner instead (docs/reference/usage.md).
///
/// - Only operators may use the last sixteenth.
/// - Any other owner may hold up to its share, which is half of the limit by default.
/// - It may also not grow beyond twice the amount that is still free. As the limit comes near, the largest owner is
///   therefore refused first, and a newcomer still finds room. This is the dynamic threshold of Choudhury and Hahne,
///   "Dynamic queue length thresholds for shared-memory packet switches" (IEEE/ACM ToN, 1998), with α = 2.
package struct Quota: Sendable {
    package enum Share: Sendable {
        /// The limit divided by this number, and less when the limit is near.
        case part(of: Int)
        /// An amount that an operator has set. It does not shrink when the limit is near.
        case granted(Int)
    }

    package enum Refusal: Equatable, Sendable {
        /// Nothing is left, or only the operators' reserve.
        case limitReached
        /// The owner may hold at most this amount now.
        case shareUsed(Int)
    }

    /// By default, a caller may fill the memory divided by this number. A role's `documents_bytes` overrides it.
    package static let partsOfMemory = 4

    package let limit: Int
    private let share: Share

    package init(_ limit: Int, share: Share = .part(of: 2)) { (self.limit, self.share) = (limit, share) }

    /// The amount that all owners except operators may use together.
    package var unreserved: Int { limit - limit / 16 }

    /// The part of a limit or share from which on a node warns.
    static func warningThreshold(of amount: Int) -> Int { amount - amount / 4 }

    /// The amount from which on an owner is refused, while all owners together hold `total`.
    package func allowance(total: Int) -> Int {
        switch share {
        case .part(let parts): min(limit / parts, 2 * max(0, min(unreserved - total, .max / 2)))
        case .granted(let amount): amount
        }
    }

    /// The amount at which a growing owner is refused, while the others hold `others`.
    package func maximumShare(besides others: Int) -> Int {
        let free = max(0, unreserved - others)
        return switch share {
        case .part(let parts): min(limit / parts, free - free / 3)
        case .granted(let amount): min(amount, free)
        }
    }

    func isNearShare(_ owner: Owner, held: Int, total: Int) -> Bool {
        !owner.isOperator && held > 0 && held >= Self.warningThreshold(of: allowance(total: total))
    }

    /// The reason why an owner that holds `held` of `total` may not take `amount` more; nil if it may. Its last item
    /// may exceed its share, so that a small share does not rule out a large item.
    package func refusal(of amount: Int = 1, to owner: Owner, held: Int, total: Int) -> Refusal? {
        guard total + amount <= (owner.isOperator ? limit : unreserved) else { return .limitReached }
        guard !owner.isOperator, held > 0 else { return nil }
        let allowance = allowance(total: total)
        return held < allowance ? nil : .shareUsed(allowance)
    }

    /// Refuses one more item in a container, such as a key of a namespace, of whose items an owner has `held`.
    ///
    /// - Parameters:
    ///   - held: Evaluated only if the owner would be refused with all of the items.
    ///   - unit: The items and their container, as in "keys in namespace global".
    package func check(
        _ owner: Owner, held: @autoclosure () -> Int, total: Int, unit: @autoclosure () -> String, remedy: String,
        code: ErrorCode = .limitReached
    ) throws(NodeError) {
        guard refusal(to: owner, held: total, total: total) != nil,
            let reason = refusal(to: owner, held: owner.isOperator ? 0 : held(), total: total)
        else { return }
        throw NodeError(code, "\(describe(reason, to: owner, unit: unit())); \(remedy)")
    }

    /// The first half of an error message, to which the caller adds the remedy. `unit` is a plural, such as "chats".
    package func describe(_ refusal: Refusal, to owner: Owner, unit: String) -> String {
        switch refusal {
        case .limitReached: "the limit of \(limit) \(unit) is reached"
        case .shareUsed(let share):
            "\(owner.name.shown) has filled its share of \(share) of the limit of \(limit) \(unit)"
        }
    }
}
