import JSON

/// The grants that two credentials have in common.
///
/// The result is again a plain list of grants. So it needs no second check anywhere, and every release can read it in a
/// forwarded request. This is exact because two patterns intersect in one pattern, and because a reserved name is
/// recognized by its first segment.
extension Grants {
    /// Two lists can have as many intersections as pairs, so both the result and the work are limited.
    private static let maximumCommon = 1_024
    private static let maximumComparisons = 1 << 18

    /// The grants that allow a name only if both these and `other` do. Nil if they are too many.
    package func intersection(_ other: Grants) -> Grants? {
        let implied = Self.implied(by: all)
        let comparisons = (all + implied).reduce(0) { $0 + other.rule(for: $1).granted.count }
        let limit = max(Self.maximumCommon, all.count)
        guard comparisons <= Self.maximumComparisons else { return nil }
        let stated = other.parts(of: all)
        guard stated.count <= limit else { return nil }
        let denials = (all + other.all).filter(\.isDenial).withoutDuplicates
        // `write task a` and `start task a` have only an implied grant in common.
        let (known, candidates) = (Grants(stated + denials), other.parts(of: implied))
        guard candidates.count <= limit else { return nil }
        let added = candidates.filter { !known.rule(for: $0).includes($0.pattern) }
        return added.isEmpty ? known : Grants(stated + added + denials)
    }

    /// The grants that are wholly or partly without effect in the intersection with `other`.
    package func exceeding(_ other: Grants) -> [Grant] {
        all.filter { grant in
            let (own, theirs) = (rule(for: grant), other.rule(for: grant))
            let isDenied = theirs.denied.contains { $0.overlaps(grant.pattern) && !own.denied.contains($0) }
            return !grant.isDenial && (isDenied || !theirs.includes(grant.pattern))
        }
    }

    /// The parts of some grants that these grants also give, regardless of denials.
    private func parts(of grants: [Grant]) -> [Grant] {
        grants.filter { !$0.isDenial }.flatMap { grant in
            rule(for: grant).parts(of: grant.pattern).map { Grant(grant.verb, grant.kind, $0) }
        }.withoutDuplicates
    }

    private func rule(for grant: Grant) -> Rule { rules[Self.place(grant.verb, grant.kind)] }
}

extension Grants.Rule {
    /// Whether a grant with this pattern would give reserved names.
    private func givesReserved(_ pattern: AddressPattern) -> Bool {
        !pattern.startsWithWildcard && reserved.contains { $0.overlaps(pattern) }
    }

    /// Whether one granted pattern gives all the names that a grant with this pattern would.
    fileprivate func includes(_ pattern: AddressPattern) -> Bool {
        let isReserved = givesReserved(pattern)
        return granted.contains { $0.covers(pattern) && !(isReserved && $0.startsWithWildcard) }
    }

    fileprivate func parts(of pattern: AddressPattern) -> [AddressPattern] {
        guard !includes(pattern) else { return [pattern] }
        return granted.compactMap { own in
            guard let common = own.intersection(pattern) else { return nil }
            let hasWildcard = own.startsWithWildcard || pattern.startsWithWildcard
            return hasWildcard && givesReserved(common) ? nil : common
        }
    }
}

extension [Grant] {
    fileprivate var withoutDuplicates: [Grant] {
        var seen: Set<Grant> = []
        return filter { seen.insert($0).inserted }
    }
}
