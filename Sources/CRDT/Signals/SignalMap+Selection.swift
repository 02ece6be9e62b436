extension SignalMap {
    static func precedes(_ a: Name, _ b: Name) -> Bool {
        a.scope == b.scope ? a.pattern.lexicographicallyPrecedes(b.pattern) : a.scope.lexicographicallyPrecedes(b.scope)
    }

    /// Selects the first entries in an order from any number of them. It sorts and truncates its list whenever that has
    /// doubled, so its memory depends only on the limit, and most entries of a long list cost one comparison.
    struct Selection {
        private let order: Order
        private let limit: Int
        private var entries: [Entry] = []
        /// The first entry that a truncation has dropped. No later one can be selected.
        private var bound: Entry?

        init(by order: Order, atMost limit: Int) { (self.order, self.limit) = (order, limit) }

        mutating func offer(_ entry: Entry) {
            if case .names(let start?) = order, !SignalMap.precedes(start, (entry.scope, entry.pattern)) { return }
            if let bound, !Self.precedes(entry, bound, in: order) { return }
            entries.append(entry)
            if entries.count / 2 >= limit { truncate() }
        }

        mutating func finish() -> [Entry] {
            truncate()
            return entries
        }

        private mutating func truncate() {
            entries.sort { [order] in Self.precedes($0, $1, in: order) }
            guard entries.count > limit else { return }
            bound = entries[limit]
            entries.removeLast(entries.count - limit)
        }

        private static func precedes(_ a: Entry, _ b: Entry, in order: Order) -> Bool {
            if case .strength = order, a.reading.strength != b.reading.strength {
                return a.reading.strength > b.reading.strength
            }
            return SignalMap.precedes((a.scope, a.pattern), (b.scope, b.pattern))
        }
    }
}
