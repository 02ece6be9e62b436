/// `simulate mutants`: mutation testing for the checkers. It applies one deliberate bug at a time to a copy of the
/// sources, builds the simulator, and reports which invariant of a sweep detects the bug.
struct MutationRun {
    enum Verdict {
        /// An invariant was violated in the run with this 1-based number.
        case caught(run: Int, scenario: String, seed: UInt64, invariant: String, detail: String)
        /// The process crashed or hung after this number of passing runs.
        case died(after: Int, how: String)
        case notCaught(runs: Int)
        /// The mutant could not be built or run.
        case unusable(String)
    }

    /// The mutants to test; all of them if empty.
    let names: [String]
    /// The number of random runs after which a mutant counts as not caught.
    let seeds: UInt64
    let jobs: Int

    /// The directory for the mutated copy of the sources, relative to the root of the repository.
    private static let place = ".build/mutants"
    /// The seconds without a completed run after which a sweep counts as hung.
    private static let timeoutLimit: Int32 = 90
    /// The corresponding limit for builds, which print nothing while a module compiles.
    private static let buildTimeout: Int32 = 900

    /// Loads all mutants, sorted by name.
    static func kept() throws(Mutant.Problem) -> [Mutant] {
        guard let files = Subprocess.names(in: Mutant.directory)?.filter({ $0.hasSuffix(".txt") }), !files.isEmpty
        else {
            throw Mutant.Problem(text: "no mutants in \(Mutant.directory); run this from the root of the repository")
        }
        var mutants: [Mutant] = []
        for file in files {
            let text = Terminal.text(of: "\(Mutant.directory)/\(file)") ?? ""
            mutants.append(try Mutant(name: String(file.dropLast(4)), text: text))
        }
        return mutants
    }

    /// Tests the mutants and prints the results. Returns true if all were caught.
    func run() throws(Mutant.Problem) -> Bool {
        let all = try MutationRun.kept()
        if let stranger = names.first(where: { name in !all.contains { $0.name == name } }) {
            throw Mutant.Problem(text: "there is no mutant \"\(stranger)\" in \(Mutant.directory)")
        }
        // Sort by file, so that consecutive mutants need as little recompilation as possible.
        let mutants = (names.isEmpty ? all : all.filter { names.contains($0.name) })
            .sorted { ($0.file, $0.name) < ($1.file, $1.name) }
        // Report an outdated mutant now instead of after an hour of building.
        for mutant in mutants { _ = try mutant.applied(to: Terminal.text(of: mutant.file) ?? "") }
        try copySources()
        var rows: [(mutant: Mutant, verdict: Verdict)] = []
        for mutant in mutants {
            let verdict = try attempt(mutant)
            rows.append((mutant, verdict))
            Terminal.say("\(mutant.name): \(MutationRun.words(verdict))")
        }
        Terminal.say(MutationRun.table(rows))
        return rows.allSatisfy { row in
            switch row.verdict {
            case .caught, .died: true
            case .notCaught, .unusable: false
            }
        }
    }

    /// Copies the sources, but keeps the previous build directory so that the build is incremental.
    private func copySources() throws(Mutant.Problem) {
        let script = """
            mkdir -p \(MutationRun.place) && cd \(MutationRun.place) && rm -rf Sources Simulations Tests Package.swift \
            && cp -Rp ../../Sources ../../Simulations ../../Tests ../../Package.swift .
            """
        var last = ""
        let end = Subprocess.run(["sh", "-c", script], in: ".", silence: 60) { last = $0 }
        guard end == .exited(0) else { throw Mutant.Problem(text: "cannot copy the sources: \(last)") }
    }

    private func attempt(_ mutant: Mutant) throws(Mutant.Problem) -> Verdict {
        let path = "\(MutationRun.place)/\(mutant.file)"
        let whole = Terminal.text(of: path) ?? ""
        guard Terminal.write(try mutant.applied(to: whole), to: path) else { return .unusable("cannot write \(path)") }
        let verdict = build().map { .unusable($0) } ?? sweep()
        guard Terminal.write(whole, to: path) else { throw Mutant.Problem(text: "cannot restore \(path)") }
        return verdict
    }

    /// Builds the mutated simulator. Returns the first error, or nil on success.
    private func build() -> String? {
        var errors: [String] = []
        let words = ["swift", "build", "-c", "release", "--product", "simulate"]
        let end = Subprocess.run(words, in: MutationRun.place, silence: MutationRun.buildTimeout) { line in
            if line.contains("error:") { errors.append(line) }
        }
        return end == .exited(0) ? nil : "does not build: \(errors.first ?? "\(end.map { "\($0)" } ?? "no shell")")"
    }

    private func sweep() -> Verdict {
        var passed = 0
        var broken: Sweep.Line?
        var last = ""
        let words = [".build/release/simulate", "sweep", "--first", "--seeds", "\(seeds)", "--jobs", "\(jobs)"]
        let end = Subprocess.run(words, in: MutationRun.place, silence: MutationRun.timeoutLimit, isBounded: true) {
            line in
            switch Sweep.Line(line) {
            case .passed(let count)?: passed = count
            case .broken?: broken = Sweep.Line(line)
            case nil: if last.isEmpty { last = line }
            }
        }
        if case .broken(let run, let scenario, let seed, let invariant, let detail)? = broken {
            return .caught(run: run, scenario: scenario, seed: seed, invariant: invariant, detail: detail)
        }
        switch end {
        case .exited(0)?: return .notCaught(runs: passed)
        case .exited(let code)?: return .unusable("the sweep ended with \(code): \(last)")
        case .signalled(let signal)?:
            return .died(after: passed, how: "the node crashed (signal \(signal)): \(last)")
        case .hung?: return .died(after: passed, how: "hung: no run ended within \(MutationRun.timeoutLimit) s")
        case nil: return .unusable("the sweep could not be started")
        }
    }

    private static func words(_ verdict: Verdict) -> String {
        switch verdict {
        case .caught(let run, let scenario, let seed, let invariant, let detail):
            "caught after \(run) runs (\(scenario), seed \(seed)) by: \(invariant)\n    seen: \(detail.prefix(200))"
        case .died(let passed, let how): "caught after \(passed + 1) runs: \(how)"
        case .notCaught(let runs): "NOT CAUGHT in \(runs) runs"
        case .unusable(let why): "UNUSABLE: \(why)"
        }
    }

    /// Formats the results with one line for each mutant.
    private static func table(_ rows: [(mutant: Mutant, verdict: Verdict)]) -> String {
        func padded(_ text: String, _ width: Int) -> String {
            text + String(repeating: " ", count: max(1, width - text.count))
        }
        let width = (rows.map(\.mutant.name.count).max() ?? 0) + 2
        var lines = ["", padded("mutant", width) + padded("runs", 7) + "caught by"]
        var caught = 0
        for (mutant, verdict) in rows {
            let (runs, by): (String, String) =
                switch verdict {
                case .caught(let run, let scenario, let seed, let invariant, _):
                    ("\(run)", "\(invariant) (\(scenario) \(seed))")
                case .died(let passed, let how): ("\(passed + 1)", how)
                case .notCaught(let runs): ("\(runs)", "NOT CAUGHT")
                case .unusable(let why): ("-", "UNUSABLE: \(why)")
                }
            switch verdict {
            case .caught, .died: caught += 1
            case .notCaught, .unusable: break
            }
            lines.append(padded(mutant.name, width) + padded(runs, 7) + by)
        }
        lines.append("\(caught) of \(rows.count) mutants caught")
        return lines.joined(separator: "\n")
    }
}
