import CRDT
import Gossip
import JSON

/// An operator's order to take a member off the roster, as it is stored in the document `roster/removed`.
struct Removal: Equatable, Sendable {
    enum Mandate: Equatable, Sendable {
        /// The author reached a majority of the voters.
        case majority
        /// The author had no majority. `side` has the members that it reached, and `absent` the voters that it did not.
        /// `votes` is the number of voters that it reached, including itself.
        case forced(side: Set<ReplicaID>, absent: Set<ReplicaID>, votes: Int)
    }

    let member: ReplicaID
    /// The node that received the request.
    let author: ReplicaID
    /// A version vector of removals: for each node, how many of its removals the author knew, including this one.
    let known: [ReplicaID: Int]
    let mandate: Mandate
    /// Higher than the round of every vetoed removal that the author knew, so an earlier veto does not cancel this one.
    var round = 0
    /// Whether the absent voters have turned out to be a running majority (`mayVeto`).
    var isVetoed = false
    /// The member's name and address (`Member.place`), by which tenants find its core after the cluster has forgotten it.
    var place = ""

    var isForced: Bool { mandate != .majority }
    private var number: Int { known[author] ?? 0 }

    /// Whether `node` must veto this removal, because it is forced and the voters that were left out are a majority.
    ///
    /// `running` has the voters that are alive, and `down` the other members of the roster. A voter that has left the
    /// roster since counts for neither side. Nor does its successor, which the author's side may have admitted.
    func mayVeto(at node: ReplicaID, running: Set<ReplicaID>, down: Set<ReplicaID>) -> Bool {
        guard case .forced(_, let absent, let votes) = mandate, node == member || absent.contains(node) else {
            return false
        }
        return absent.intersection(running).count > votes + absent.intersection(down).count
    }

    /// Whether a veto of `other` also cancels this removal, because both assumed that the same voters had stopped.
    ///
    /// Removals arrive one by one, and a voter may fail in between. Separate verdicts could then put the failed voter
    /// back on the roster and leave the running one removed, so that no majority remains.
    fileprivate func sharesVeto(with other: Removal) -> Bool {
        guard case .forced(_, let absent, let votes) = mandate,
            case .forced(_, let otherAbsent, let otherVotes) = other.mandate
        else { return false }
        return round == other.round && absent == otherAbsent && votes == otherVotes
    }

    /// Whether another removal cancels this one. That requires that neither author knew of the other's removal.
    fileprivate func isOverruled(by other: Removal) -> Bool {
        guard known[other.author] ?? 0 < other.number, other.known[author] ?? 0 < number else { return false }
        switch mandate {
        // Two majorities can remove each other's author only if one counted on an outdated view of a member.
        case .majority: return !other.isForced && other.member == author
        // Force assumes that the other side is gone, and a removal that was made there disproves it.
        case .forced(let side, _, _): return !side.contains(other.author) || other.member == author
        }
    }
}

/// All removals that a node has applied, and the verdict on them.
///
/// A removal counts unless it is vetoed or overruled. The verdict depends only on the set of removals and vetoes, so all
/// nodes with the same entries agree on it. Further entries can cancel a removal, but never revive one.
///
/// Invariant: some author of a counting removal is not removed, so two sides that have removed each other never both
/// stop. Take a counting removal that no other one follows. A removal of its author cannot precede it, because a removed
/// node accepts no request, and one of two concurrent removals would overrule the other.
struct Removals: Sendable {
    private let all: [Removal]
    /// The removals that count.
    let counting: [Removal]

    init(_ all: [Removal] = []) {
        self.all = all
        let vetoed = all.filter(\.isVetoed)
        counting = all.filter { removal in
            !removal.isVetoed && !vetoed.contains(where: removal.sharesVeto)
                && !all.contains(where: removal.isOverruled)
        }
    }

    /// The members whose removal had a majority.
    var agreed: Set<ReplicaID> { Set(counting.filter { !$0.isForced }.map(\.member)) }

    /// Whether a member has a removal, even one that was cancelled.
    func mentions(_ member: ReplicaID) -> Bool { all.contains { $0.member == member } }

    /// The next removal of an author that knows these.
    func next(of member: ReplicaID, by author: ReplicaID, _ mandate: Removal.Mandate) -> Removal {
        var known: [ReplicaID: Int] = [:]
        for removal in all { known.merge(removal.known, uniquingKeysWith: max) }
        known[author, default: 0] += 1
        let lastVetoed: Int = all.filter(\.isVetoed).map(\.round).max() ?? -1
        return Removal(member: member, author: author, known: known, mandate: mandate, round: lastVetoed + 1)
    }
}

// MARK: - Fields

/// Each removal is one field, and its veto another, so that concurrent writes never replace each other.
extension Removal {
    var field: String { "\(member)-\(author)-\(number)" }
    var vetoField: String { field + "-veto" }

    var json: JSONValue {
        func list(_ nodes: Set<ReplicaID>) -> JSONValue { .texts(nodes.sorted().map(\.description)) }
        var fields: [(String, JSONValue)] = [
            ("member", .string(member.description)), ("author", .string(author.description)),
            ("place", .string(place)), ("round", .number(round)),
            ("known", .object(known.sorted { $0.key < $1.key }.map { ($0.key.description, .number($0.value)) })),
        ]
        if case .forced(let side, let absent, let votes) = mandate {
            fields += [("side", list(side)), ("absent", list(absent)), ("votes", .number(votes))]
        }
        return .object(fields)
    }

    /// Returns nil unless the value is a removal.
    fileprivate init?(_ json: JSONValue) {
        func node(_ value: JSONValue?) -> ReplicaID? { value?.string.flatMap { ReplicaID(text: $0) } }
        func nodes(_ key: String) -> Set<ReplicaID> { Set((json[key]?.elements ?? []).compactMap(node)) }
        guard let member = node(json["member"]), let author = node(json["author"]),
            case .object(let counts)? = json["known"]
        else { return nil }
        var known: [ReplicaID: Int] = [:]
        for (key, count) in counts {
            guard let id = ReplicaID(text: key), let count = count.whole else { return nil }
            known[id] = Int(count)
        }
        let forced = json["votes"]?.wholeNumber.map {
            Mandate.forced(side: nodes("side"), absent: nodes("absent"), votes: $0)
        }
        self.init(member: member, author: author, known: known, mandate: forced ?? .majority)
        round = json["round"]?.wholeNumber ?? 0
        place = json["place"]?.string ?? ""
    }
}

extension Removals {
    init(fields: [DocumentMap.Field]) {
        let names = Set(fields.map(\.name))
        self.init(
            fields.compactMap { field in
                guard var removal = (try? JSONValue(field.value)).flatMap({ Removal($0) }) else { return nil }
                removal.isVetoed = names.contains(removal.vetoField)
                return removal
            })
    }
}
