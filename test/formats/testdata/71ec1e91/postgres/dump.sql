SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;
SET default_tablespace = '';
SET default_table_access_method = heap;
CREATE TABLE public.all_types (
    "time" timestamp with time zone,
    uint numeric,
    "int" bigint,
    "float" double precision,
    bool boolean,
    duration interval,
    "duration$nanos" smallint,
    text text,
    bytes bytea,
    ip inet,
    json jsonb,
    stack text,
    node text,
    trivet_nanos smallint,
    trivet_store uuid,
    trivet_row bigint
);
CREATE TABLE public.trivet_cursors (
    module text NOT NULL,
    node text NOT NULL,
    store uuid NOT NULL,
    next_row bigint NOT NULL,
    skipped_rows bigint DEFAULT 0 NOT NULL,
    updated timestamp with time zone DEFAULT now() NOT NULL
);
INSERT INTO public.all_types VALUES ('2023-11-14 22:13:20.123456+00', 1700000000123456789, 1700000000123456789, 5.054272632152958e-195, true, '472222:13:20.123456', 789, '[12]', '\x5b31325d', '91.49.50.93', '[12]', '[12]', 'node-1', 789, '5d747d06-dcfa-45fa-819d-952b7cf6fda3', 1);
INSERT INTO public.trivet_cursors VALUES ('all-types', 'node-1', '5d747d06-dcfa-45fa-819d-952b7cf6fda3', 2, 0, '2027-01-09 21:40:22.813941+00');
ALTER TABLE ONLY public.trivet_cursors
    ADD CONSTRAINT trivet_cursors_pkey PRIMARY KEY (node, store);
CREATE INDEX all_types_time_idx ON public.all_types USING brin ("time");
