import JSON

/// Steps that translate between references to blobs and the inline content of other protocols.
///
/// Anybody can write a reference, so its `size` is only a hint, and one blob may be named many times. Blobs are therefore
/// read one at a time, and each occurrence is charged to a budget. A blob that does not fit or cannot be read stays a
/// reference, which the adapter shows as a link.
extension ExchangeStep {
    /// The most bytes of blobs in one message. In Base64 they still fit into the buffer of an event stream.
    package static let maximumEmbeddedBytes = 5 << 20
    /// Each read counts as at least this size, which limits the number of reads.
    private static let minimumReadBytes = 4 << 10

    /// Moves the files that parts hold themselves into blobs.
    package static func storeFiles(
        in parts: [TaskPart], refuse: @escaping @Sendable (APIResponse) -> Self,
        then: @escaping @Sendable ([TaskPart]) -> Self
    ) -> Self {
        guard let index = parts.firstIndex(where: { $0.base64 != nil }) else { return then(parts) }
        let bytes: [UInt8]
        do throws(NodeError) { bytes = try parts[index].inlineBytes() ?? [] } catch {
            return refuse(APIResponse(status: 400, body: error.located(at: "parts[\(index)]").json, atMs: 0))
        }
        return .ask(.upload(bytes, mediaType: BlobReference.contentType(for: parts[index].mediaType))) { response in
            guard response.isGood, let blob = BlobReference(response.body) else { return refuse(response) }
            var parts = parts
            parts[index].refer(to: blob)
            return storeFiles(in: parts, refuse: refuse, then: then)
        }
    }

    /// Replaces the blobs of file parts by their bytes, as far as they fit.
    package static func embedFiles(
        in parts: [TaskPart], within budget: Int, where isWanted: (TaskPart) -> Bool = { _ in true },
        then: @escaping @Sendable ([TaskPart]) -> Self
    ) -> Self {
        let indices = parts.indices.filter { parts[$0].blob != nil && isWanted(parts[$0]) }
        return read(indices.compactMap { parts[$0].blob }[...], within: budget) { contents, _ in
            var parts = parts
            for (position, bytes) in contents { parts[indices[position]].embed(bytes) }
            return then(parts)
        }
    }

    /// Replaces the references to moved values by those values, as far as they fit.
    package static func resolve(
        _ value: JSONValue, within budget: Int = maximumEmbeddedBytes, depth: Int = BlobReference.maximumDepth,
        then: @escaping @Sendable (JSONValue) -> Self
    ) -> Self {
        let moved = depth > 0 ? value.blobReferences.filter(\.isMovedValue) : []
        return read(moved[...], within: budget, cost: parsingCost) { contents, budget in
            guard !contents.isEmpty else { return then(value) }
            var position = -1
            let resolved = value.replacingBlobReferences { blob in
                guard blob.isMovedValue else { return nil }
                position += 1
                guard let bytes = contents[position] else { return nil }
                return try? JSONValue(request: bytes.span.bytes)
            }
            return resolve(resolved, within: budget, depth: depth - 1, then: then)
        }
    }

    /// Resolves only some fields of an object. The first ones have priority if not all fit.
    package static func resolve(
        _ names: [String], of object: JSONValue, within budget: Int = maximumEmbeddedBytes,
        then: @escaping @Sendable (JSONValue) -> Self
    ) -> Self {
        let fields = JSONValue.object(names.compactMap { name in object[name].map { (name, $0) } })
        return resolve(fields, within: budget) { then(object.overwritten(by: $0)) }
    }

    /// JSON with many small values costs more than its size, so that a whole budget is at most one unit of work to parse.
    @Sendable private static func parsingCost(_ json: [UInt8]) -> Int {
        max(json.count, Meter.steps(toParse: json.span.bytes) * maximumEmbeddedBytes / Meter.stepsPerUnit)
    }

    /// Reads the blobs that fit into `budget`. Continues with their bytes by index, and with the rest of the budget.
    package static func read(
        _ blobs: ArraySlice<BlobReference>, within budget: Int,
        cost: @escaping @Sendable ([UInt8]) -> Int = { $0.count },
        collected: [Int: [UInt8]] = [:], then: @escaping @Sendable ([Int: [UInt8]], _ budget: Int) -> Self
    ) -> Self {
        guard let index = blobs.firstIndex(where: { max($0.size ?? 0, minimumReadBytes) <= budget }) else {
            return then(collected, budget)
        }
        return .ask(.download(blobs[index].digest)) { response in
            let budget = budget - max(cost(response.bytes), minimumReadBytes)
            var collected = collected
            if response.isGood, budget >= 0 { collected[index] = response.bytes }
            return read(blobs[(index + 1)...], within: budget, cost: cost, collected: collected, then: then)
        }
    }
}
