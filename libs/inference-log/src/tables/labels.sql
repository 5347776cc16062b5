-- Defines `labels`, the newest label of each prediction row, and `not_served`. A SELECT from one of them completes the
-- query. It reads the tables `sent_labels`, `sent_feedback` and `logged`.
--
-- `packed` holds a whole label in one string that sorts by age, because `max` of a string is six times as fast as a
-- window function and can spill to disk. Its fields have fixed widths, and times are in microseconds:
--   1-20 time for ordering   21-40 arrival   41-60 time   61 retracted   62-91 value   92- label
WITH sent AS (
  SELECT model, decision, request_id, "row", item_key, value, label, retracted,
         coalesce(observed_at, time) AS time, CAST(time AS BIGINT) AS arrived,
         -- A label with a time in the future could otherwise never be corrected.
         CASE WHEN observed_at < time THEN observed_at ELSE time END AS ordered_at
  FROM sent_labels
  UNION ALL
  -- Feedback with `observed_at` is in both tables. Only the copy above knows its arrival, and it must win.
  SELECT f.model, f.decision, CAST(NULL AS VARCHAR) AS request_id, CAST(NULL AS INT) AS "row",
         CAST(NULL AS VARCHAR) AS item_key, f.value, f.label, f.retracted, f.time, 0 AS arrived, f.time AS ordered_at
  FROM (SELECT decision, observed_at FROM sent_labels WHERE observed_at > time) AS postdated
  RIGHT ANTI JOIN sent_feedback AS f ON postdated.decision = f.decision AND postdated.observed_at = f.time
  WHERE f.metric IS NULL AND f.verdict NOT IN ('invalid', 'unknown')
), packed AS (
  SELECT model, decision, request_id, "row", item_key, arrived,
         concat(lpad(CAST(CAST(ordered_at AS BIGINT) AS VARCHAR), 20, '0'),
                lpad(CAST(arrived AS VARCHAR), 20, '0'),
                lpad(CAST(CAST(time AS BIGINT) AS VARCHAR), 20, '0'),
                CASE WHEN retracted THEN 'R' WHEN label IS NULL THEN 'V' ELSE 'L' END,
                rpad(coalesce(CAST(value AS VARCHAR), ''), 30, ' '),
                label) AS packed
  FROM sent
  WHERE retracted OR value IS NOT NULL OR label IS NOT NULL
), requests AS (
  -- Any row stands for its request, because the first one may have been erased.
  SELECT DISTINCT model, request_id, CAST(time AS BIGINT) AS made_at,
         concat(lpad(CAST(CAST(time AS BIGINT) AS VARCHAR), 20, '0'), decision) AS made
  FROM logged
  WHERE request_id IS NOT NULL AND outcome = 'OK'
), resolved AS (
  SELECT model, decision, "row", item_key, packed FROM packed WHERE decision IS NOT NULL
  UNION ALL
  -- If requests share an id, the label belongs to the last one before it, or else to the first one after it.
  -- Without any, it gets a prediction id that does not exist, so that it counts as unknown.
  SELECT l.model,
         coalesce(substr(coalesce(max(CASE WHEN r.made_at <= l.arrived THEN r.made END), min(r.made)), 21),
                  concat('request ', l.request_id)) AS decision,
         l."row", l.item_key, l.packed
  FROM packed AS l LEFT JOIN requests AS r ON l.model = r.model AND l.request_id = r.request_id
  WHERE {has_request_ids} AND l.request_id IS NOT NULL
  GROUP BY l.model, l.request_id, l."row", l.item_key, l.packed
  HAVING count(r.made) > 0 OR count(l.decision) = 0
), of_rows AS (
  SELECT model, decision, "row", packed FROM resolved WHERE {has_row_labels} AND "row" IS NOT NULL
  UNION ALL
  SELECT l.model, l.decision, p."row", l.packed
  FROM resolved AS l JOIN logged AS p ON l.decision = p.decision AND l.item_key = p.item_key
  WHERE {has_item_labels}
), only_rewarded AS (
  -- A reward says nothing about the rows of a ranking, nor about those of an experiment that labels its rows.
  SELECT DISTINCT decision FROM logged WHERE {has_ranks} AND "rank" IS NOT NULL
  UNION ALL
  SELECT p.decision FROM of_rows AS l RIGHT SEMI JOIN logged AS p ON l.decision = p.decision WHERE p.arm IS NOT NULL
), only_rewards AS (
  -- Their copies in `sent_labels` have the same time.
  SELECT f.decision, CAST(f.time AS BIGINT) AS time
  FROM only_rewarded AS r RIGHT SEMI JOIN sent_feedback AS f ON r.decision = f.decision
  WHERE ({has_ranks} OR {has_row_labels}) AND f.metric IS NULL
), of_requests AS (
  SELECT l.model, l.decision, l.packed
  FROM only_rewards AS r RIGHT ANTI JOIN resolved AS l
    ON r.decision = l.decision AND r.time = CAST(substr(l.packed, 41, 20) AS BIGINT)
  WHERE l."row" IS NULL AND l.item_key IS NULL
), by_row AS (
  SELECT model, decision, "row", packed, true AS is_own FROM of_rows
  UNION ALL
  -- A label without a row belongs to every row of its request.
  SELECT model, decision, CAST(0 AS INT) AS "row", packed, false AS is_own FROM of_requests
  UNION ALL
  SELECT l.model, l.decision, p."row", l.packed, false AS is_own
  FROM of_requests AS l JOIN logged AS p ON l.decision = p.decision
  WHERE {has_further_rows} AND p."row" > 0
), candidates AS (
  SELECT model, decision, "row", max(packed) AS packed, max(CASE WHEN {has_row_labels} AND is_own THEN packed END) AS own
  FROM by_row GROUP BY model, decision, "row"
), newest AS (
  -- A row's own label wins, unless it is retracted.
  SELECT model, decision, "row", CASE WHEN substr(own, 61, 1) <> 'R' THEN own ELSE packed END AS packed FROM candidates
), unpacked AS (
  SELECT model, decision, "row", CAST(substr(packed, 41, 20) AS BIGINT) AS time,
         TRY_CAST(rtrim(substr(packed, 62, 30)) AS DOUBLE) AS value,
         CASE WHEN substr(packed, 61, 1) = 'L' THEN substr(packed, 92) END AS label
  FROM newest
  WHERE substr(packed, 61, 1) <> 'R'
), labels AS (
  SELECT arrow_cast(time, 'Timestamp(Microsecond, Some("UTC"))') AS time,
         arrow_cast(decision, 'Utf8') AS decision, "row", arrow_cast(model, 'Utf8') AS model,
         -- A class such as '1' is a number too, but 'inf' and 'NaN' are only names.
         coalesce(value, CASE WHEN abs(TRY_CAST(label AS DOUBLE)) <= 1e308 THEN TRY_CAST(label AS DOUBLE) END) AS value,
         arrow_cast(label, 'Utf8') AS label
  FROM unpacked
), of_items AS (
  SELECT decision, item_key, max(packed) AS packed FROM resolved
  WHERE {has_item_labels} AND item_key IS NOT NULL
  GROUP BY decision, item_key
), not_served AS (
  -- The labels of items that their logged request has not returned, each with the time of that request.
  SELECT min(CAST(p.time AS BIGINT)) AS time
  FROM of_items AS l JOIN logged AS p ON l.decision = p.decision
  WHERE substr(l.packed, 61, 1) <> 'R' AND (p.item_key IS NOT NULL OR p."rank" = 1)
  GROUP BY l.decision, l.item_key
  HAVING count(CASE WHEN l.item_key = p.item_key THEN 1 END) = 0
)
