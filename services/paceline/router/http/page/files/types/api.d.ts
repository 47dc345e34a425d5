// What the router's HTTP API returns. Files in this folder are for the type checker, and are not served.

interface Model {
  id: string;
  paceline: {
    context_length: number;
    drafters: string[];
    verifiers: number;
    drafts: number;
    identical_text: boolean;
    base_model?: boolean;
    takes_images?: boolean;
  };
}

interface ClusterWorker {
  address: string;
  side: "verifier" | "draft";
  up: boolean;
  leaving: boolean;
  error: string;
  sessions: number;
  breaker: string;
}

interface Lease {
  verifier: string;
  draft: string;
  sessions: number;
}

interface Guardrails {
  version: string;
  refusal: string;
  shared: boolean;
  unavailable: ("redis" | "folder")[];
  fired: { rule: string; state: string; scope: Record<string, string>; message: string; dry_run: boolean }[];
  canaries: { candidate: string; incumbent: string; state: string; share: number; message: string; dry_run: boolean }[];
}

interface LearnedVersion {
  model_id: string;
  state: "serving" | "canary" | "superseded" | "rolled_back" | "corrupt";
  tenants: string[];
  held_out_tau: number;
  reason: string;
  served_tau: number | null;
  workers: number;
}

interface Learning {
  message: string;
  pinned: string;
  canary: string;
  versions: LearnedVersion[];
}

interface Stats {
  under_way: number;
  waiting: number;
  workers: ClusterWorker[];
  leases: Lease[];
  rounds: { committed_tokens: number };
  uptime_s: number;
  guardrails: Guardrails | null;
  learning?: Learning;
}

/** Only admin keys get `pid` and `stats`. */
interface Status {
  models: Model[];
  jaeger_url?: string;
  pid?: number;
  stats?: Partial<Stats>;
}

type Source = "accepted" | "corrected" | "bonus" | "target_only";

interface Round {
  index: number;
  token_ids: number[];
  texts: string[] | null;
  sources: Source[];
  proposer_model_id: string;
  verifier_model_id: string;
  drafter: string;
  round_id: number;
  drafted: number;
  verified: number;
  accepted: number;
  confidence: number[];
  /** When it arrived. The page adds this. */
  timeMs: number;
}

interface Ending {
  finishReason: string;
  outputTokens: number;
  totalTokens: number;
  /** Empty unless the request is traced. */
  traceId: string;
  warnings: { code: string; param: string; message: string }[];
}

/** A piece of a response. The last one has only the ending. */
interface Chunk {
  text?: string;
  reasoning?: string;
  round?: Round;
  ending?: Ending;
}
