import Gossip

/// The HTML report that `--report` writes. It embeds the run as JSON and draws it in the browser. It loads no external
/// resources, so it can be archived and opened from a file.
enum Page {
    static func html(_ outcome: Outcome, _ recorder: Recorder) -> String {
        let title = "\(outcome.scenario), seed \(outcome.seed)"
        return """
            <!doctype html>
            <html lang="en">
            <head>
            <meta charset="utf-8">
            <meta name="viewport" content="width=device-width, initial-scale=1">
            <title>\(escaped(title)) · Hypha simulation</title>
            <style>
            \(PageStyle.css)
            </style>
            </head>
            <body>
            <script type="application/json" id="run">\(data(outcome, recorder))</script>
            \(PageStyle.body)
            <script>
            \(PageScript.drawing)
            \(PageScript.reading)
            </script>
            </body>
            </html>

            """
    }

    static func escaped(_ text: String) -> String {
        var out = ""
        for character in text.unicodeScalars {
            switch character {
            case "&": out += "&amp;"
            case "<": out += "&lt;"
            case ">": out += "&gt;"
            case "\"": out += "&quot;"
            default: out.unicodeScalars.append(character)
            }
        }
        return out
    }

    /// Encodes the run as a JSON object that is safe inside a script element. Times are milliseconds.
    static func data(_ outcome: Outcome, _ recorder: Recorder) -> String {
        var entries = [
            "scenario": text(outcome.scenario), "seed": text("\(outcome.seed)"), "again": text(outcome.again),
            "world": text("\(outcome.options)"), "trace": text(String(outcome.hash, radix: 16)),
            "end": number(recorder.endUs), "peers": list(recorder.names.map(text)),
            "plan": list((outcome.plan?.summary ?? []).map(text)),
            "invariant": text(type(of: outcome.instance).invariant),
            "log": list(outcome.warnings.suffix(200).map(text)),
        ]
        if let plan = outcome.plan {
            let end = plan.quietMs + plan.durationMs
            entries["phases"] = list([
                list(["\(plan.quietMs)", text("agents begin")]), list(["\(end)", text("faults end")]),
                list(["\(end + plan.settleMs)", text("agents stop")]),
            ])
        }
        if let violation = outcome.violation {
            entries["broken"] = object(["invariant": text(violation.invariant), "detail": text(violation.detail)])
        }
        entries["comparisons"] = list(
            outcome.comparisons.map { comparison in
                object([
                    "title": text(comparison.title), "sides": list(comparison.sides.map(text)),
                    "rows": list(comparison.rows.map { list(([$0.label] + $0.values).map(text)) }),
                    "notes": list(comparison.notes.map(text)),
                ])
            })
        entries["charts"] = list(
            outcome.charts.map { chart in
                object([
                    "title": text(chart.title), "options": list(chart.options.map(text)), "from": number(chart.start),
                    "step": number(ShareChart.intervalUs),
                    "counts": list(chart.counts.map { list($0.map(String.init)) }),
                ])
            })
        entries["tally"] = list(
            Statistic.allCases.filter { outcome.statistics[$0] > 0 }.map {
                list([text($0.rawValue), "\(outcome.statistics[$0])"])
            })
        entries["notes"] = list(recorder.notes.map { note($0.note, number($0.at), recorder.names.count) })
        entries["beliefs"] = list(
            recorder.changes.map {
                list([number($0.at), "\($0.observer)", "\($0.about)", "\($0.observedState.rawValue)"])
            })
        let samples = recorder.samples
        entries["samples"] = object([
            "at": list(samples.map { number($0.at) }),
            "missing": list(samples.map { list($0.missing.map { $0.map(String.init) ?? "null" }) }),
            "read": list(samples.map { list($0.read.map { $0.map(String.init) ?? "null" }) }),
            "waiting": list(samples.map { "\($0.waitingBytes)" }),
            "datagrams": list(samples.map { "\($0.traffic.datagramBytes)" }),
            "streams": list(samples.map { "\($0.traffic.streamBytes)" }),
        ])
        return object(entries)
    }

    private static func note(_ note: Recorder.Note, _ at: String, _ size: Int) -> String {
        func about(_ kind: String, _ node: Int, _ more: [String: String] = [:]) -> String {
            object(["at": at, "kind": text(kind), "peer": "\(node)"].merging(more) { a, _ in a })
        }
        switch note {
        case .started(let node, let wrongMs): return about("start", node, ["wrong": "\(wrongMs)"])
        case .killed(let node): return about("kill", node)
        case .leaving(let node): return about("leaving", node)
        case .left(let node): return about("left", node)
        case .stopped(let node, let ms): return about("stop", node, ["ms": "\(ms)"])
        case .reborn(let node): return about("reset", node)
        case .broken(let invariant): return object(["at": at, "kind": text("broken"), "text": text(invariant)])
        case .schedule(let fault):
            let lasts: UInt64
            switch fault {
            case .burst(_, let ms), .slowLink(_, _, _, let ms), .diskless(_, let ms): lasts = ms
            case .disk(_, let fault): lasts = fault.lastsMs
            default: lasts = 0
            }
            return object([
                "at": at, "kind": text("fault"), "name": text(fault.words[0]), "text": text(fault.summary),
                "peers": list(fault.machines.map(String.init)), "ms": "\(lasts)",
            ])
        case .cut(let cuts):
            // For each peer: the peers whose packets do not reach it.
            let deaf = (0..<size).map { to in
                list(
                    (0..<size).filter { from in
                        from != to && cuts.contains { $0.from.contains(node: from) && $0.to.contains(node: to) }
                    }.map(String.init))
            }
            return object(["at": at, "kind": text("cut"), "deaf": cuts.isEmpty ? "[]" : list(deaf)])
        }
    }

    private static func number(_ microseconds: UInt64) -> String { "\(microseconds / 1_000)" }

    private static func list(_ elements: [String]) -> String { "[\(elements.joined(separator: ","))]" }

    private static func object(_ members: [String: String]) -> String {
        "{\(members.sorted { $0.key < $1.key }.map { "\(text($0.key)):\($0.value)" }.joined(separator: ","))}"
    }

    /// Encodes a JSON string. It escapes `<`, so that no text can close the enclosing script element.
    static func text(_ text: String) -> String {
        var out = "\""
        for character in text.unicodeScalars {
            switch character {
            case "\"": out += "\\\""
            case "\\": out += "\\\\"
            case "<": out += "\\u003c"
            case "\u{0}"..<"\u{20}", "\u{2028}", "\u{2029}":
                let digits = String(character.value, radix: 16)
                out += "\\u" + String(repeating: "0", count: 4 - digits.utf8.count) + digits
            default: out.unicodeScalars.append(character)
            }
        }
        return out + "\""
    }
}
